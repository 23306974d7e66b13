"""Reads the examples in the documentation, so that a test runs what a user would copy."""

import re

from support.environment import REPOSITORY


def code_block(page, language):
    """Returns the first fenced block in `language` of a page below docs/."""
    return re.search(rf"```{language}\n(.*?)```", (REPOSITORY / "docs" / page).read_text(), re.DOTALL)[1]


def properties_block(page):
    """Returns the keys and values in the first `properties` block of a page."""
    return dict(re.findall(r"^([^#=\s]+)=(.*)$", code_block(page, "properties"), re.MULTILINE))
