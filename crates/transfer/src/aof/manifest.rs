//! Resolves the path on the command line to the input files: a single file, or the parts that an AOF manifest
//! lists.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use crate::file::{InputFile, STDIN};
use crate::progress::print_line;

const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// The input files of an import.
pub(crate) enum Files {
    /// An RDB file, or an AOF in one file.
    Single(InputFile),
    /// The base and the incremental files of an AOF, in the order in which they are loaded.
    MultiPart(Vec<InputFile>),
}

/// Opens the input files. A part of a multi-part AOF selects the whole AOF, because one part alone lacks
/// writes.
pub(crate) fn open(path: &Path) -> anyhow::Result<Files> {
    if path.is_dir() {
        return open_directory(path);
    }
    let file = InputFile::open(path)?;
    let is_in_directory = path != Path::new(STDIN) && path.is_file();
    if is_manifest(path) || file.head.starts_with(b"file ") {
        ensure!(is_in_directory, "{} is the manifest of an AOF: import the AOF's directory", file.name);
        return open_parts(path);
    }
    let name = file_name(path);
    let is_part = name.contains(".incr.") || name.contains(".base.") || file.has_flag("aof-base");
    // An AOF from before Redis 7 keeps its name when it becomes the base.
    if is_in_directory && (is_part || file.is_commands() || file.has_flag("aof-preamble")) {
        match manifest_that_lists(path) {
            Ok(Some(manifest)) => {
                print_line(format!(
                    "{} is part of the AOF {}: importing all of its parts",
                    file.name,
                    manifest.display()
                ));
                return open_parts(&manifest);
            }
            Err(error) if is_part => return Err(error),
            // A broken manifest in the same directory does not matter for a single-file AOF.
            _ => {}
        }
    }
    if is_part {
        print_line(format!(
            "WARNING: {} is one part of an AOF, and no manifest beside it lists it. The writes in the other \
             parts are missing; import the AOF's directory to get them",
            file.name
        ));
    }
    Ok(Files::Single(file))
}

fn manifest_that_lists(path: &Path) -> anyhow::Result<Option<PathBuf>> {
    let name = file_name(path);
    for manifest in manifests(directory_of(path))? {
        if parts(&manifest)?.iter().any(|part| part == name.trim_end_matches(".gz")) {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

/// Opens an AOF directory, or a server's working directory that contains `appendonlydir`.
fn open_directory(path: &Path) -> anyhow::Result<Files> {
    for directory in [path.to_owned(), path.join("appendonlydir")].iter().filter(|path| path.is_dir()) {
        match &manifests(directory)?[..] {
            [] => {}
            [manifest] => return open_parts(manifest),
            several => bail!(
                "{} has several AOFs. Import one of {}",
                directory.display(),
                several.iter().map(|path| file_name(path)).collect::<Vec<_>>().join(", ")
            ),
        }
    }
    bail!("{} is a directory without the manifest of an AOF: name the RDB file or AOF in it", path.display())
}

fn open_parts(manifest: &Path) -> anyhow::Result<Files> {
    let open = |name: &String| {
        let [plain, compressed] = ["", ".gz"].map(|end| manifest.with_file_name(format!("{name}{end}")));
        InputFile::open(if !plain.exists() && compressed.exists() { &compressed } else { &plain })
            .with_context(|| format!("the AOF {}", manifest.display()))
    };
    parts(manifest)?.iter().map(open).collect::<anyhow::Result<_>>().map(Files::MultiPart)
}

pub(crate) fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

pub(crate) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))
}

fn is_manifest(path: &Path) -> bool {
    file_name(path).trim_end_matches(".gz").ends_with(".manifest")
}

/// Lists the manifests in a directory, except the temporary one that Redis writes and then renames.
pub(crate) fn manifests(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries =
        std::fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    paths.retain(|path| is_manifest(path) && !file_name(path).starts_with("temp-"));
    paths.sort();
    Ok(paths)
}

fn parts(manifest: &Path) -> anyhow::Result<Vec<String>> {
    let mut text = Vec::new();
    InputFile::open(manifest)?.reader()?.take(MANIFEST_BYTES_MAX + 1).read_to_end(&mut text)?;
    ensure!(
        text.len() as u64 <= MANIFEST_BYTES_MAX,
        "{} is too long for a manifest, which has at most {MANIFEST_BYTES_MAX} bytes",
        manifest.display()
    );
    parse(&text).with_context(|| format!("the AOF manifest {}", manifest.display()))
}

/// Returns the base file, if there is one, and then the incremental files. Skips history files, which a
/// rewrite has replaced.
fn parse(text: &[u8]) -> anyhow::Result<Vec<String>> {
    let (mut base, mut incremental, mut last_seq) = (None, Vec::new(), 0);
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii)) {
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        let words = quorate_resp::words(line).unwrap_or_default();
        let value = |key: &str| {
            let [_, value] =
                words.as_chunks().0.iter().find(|[name, _]| name.eq_ignore_ascii_case(key.as_bytes()))?;
            str::from_utf8(value).ok()
        };
        let (Some(name), Some(Ok(seq)), Some(kind)) =
            (value("file"), value("seq").map(str::parse::<u64>), value("type"))
        else {
            bail!("line {number} is not `file NAME seq NUMBER type b|i|h`");
        };
        ensure!(!name.contains('/'), "line {number} names a file in another directory");
        match kind {
            "b" => ensure!(base.replace(name.to_owned()).is_none(), "line {number} names a second base"),
            "i" => {
                ensure!(seq > std::mem::replace(&mut last_seq, seq), "line {number} is out of sequence");
                incremental.push(name.to_owned());
            }
            "h" => {}
            _ => bail!("line {number} has the unknown type {kind:?}"),
        }
    }
    ensure!(base.is_some() || !incremental.is_empty(), "it lists no files");
    Ok(base.into_iter().chain(incremental).collect())
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn the_base_comes_first_and_history_is_skipped() {
        let text = "# note\nfile a.2.incr.aof seq 2 type i startoffset 7\r\nfile old seq 1 type h\n\
                    type b seq 2 file \"my app.2.base.rdb\"\nfile a.3.incr.aof seq 3 type i\n";
        assert_eq!(parse(text.as_bytes()).unwrap(), ["my app.2.base.rdb", "a.2.incr.aof", "a.3.incr.aof"]);
    }

    #[test]
    fn a_malformed_manifest_is_refused() {
        for (text, reason) in [
            ("", "no files"),
            ("file a seq 1", "line 1 is not"),
            ("file \"a seq 1 type b", "line 1 is not"),
            ("file ../a seq 1 type b", "another directory"),
            ("file a seq 1 type b\nfile b seq 2 type b", "line 2 names a second base"),
            ("file a seq 2 type i\nfile b seq 2 type i", "line 2 is out of sequence"),
            ("file a seq 1 type x", "unknown type"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
