"""Web frameworks that keep their sessions and their cache in Quorate."""

import pytest


@pytest.mark.extended
def test_django(stage, python, figures):
    figures(**stage.perform(*python("shoppers.py"), *python("django_shop.py")))


@pytest.mark.extended
def test_express(stage, python, node_packages, figures):
    figures(**stage.perform(*python("shoppers.py"), "node", node_packages / "express_shop.mjs"))
