"""The tutorial runs as it stands, from the first block to the last, and prints what it shows."""

import pytest
from support.pages import assert_shown, blocks, outputs
from support.source_tree import ROOT

PAGE = (ROOT / "docs/start/tutorial.md").read_text("utf-8")
LIBRARY, COMMANDS = PAGE.split("## 6. A config")


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.parametrize("part", [LIBRARY, COMMANDS], ids=["library", "commands"])
def test_the_blocks_print_what_the_page_shows(part, tmp_path):
    for block, output in outputs(part, tmp_path):
        assert_shown(output, block.shown)


def test_every_block_is_tested_and_most_show_an_output():
    assert all(block.is_tested for block in blocks(PAGE))
    assert len([block for block in blocks(PAGE) if block.shown]) >= 7
