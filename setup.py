"""README for a package index, where the links and the images of the repository lead nowhere."""

import re
from pathlib import Path

from setuptools import setup


def drop_figures(readme: str) -> str:
    """Remove each paragraph or table that has an image, and the italic caption that follows it."""
    paragraphs = []
    follows_figure = False
    for paragraph in readme.split("\n\n"):
        is_figure = bool(re.search(r"!\[[^]]*\]\(", paragraph))
        is_caption = follows_figure and re.match(r"\*[^* ]", paragraph)
        if not (is_figure or is_caption):
            paragraphs.append(paragraph)
        follows_figure = is_figure
    return "\n\n".join(paragraphs)


readme = drop_figures(Path("README.md").read_text(encoding="utf-8"))
setup(
    long_description=re.sub(r"\[([^]]+)\]\((?!http)[^)]+\)", r"\1", readme),
    long_description_content_type="text/markdown",
)
