"""Extracts an archive of tests/golden."""

import tarfile
from pathlib import Path


def extract(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as tar:
        # Debian 12 has Python 3.11.2, which has no extraction filters.
        tar.extraction_filter = getattr(tarfile, "data_filter", None)
        tar.extractall(directory)
