"""Hook of MkDocs: the addresses of earlier pages lead to today's pages, as `extra.moved` in mkdocs.yml says."""

from pathlib import Path


def on_post_build(config):
    for old, new in config.extra["moved"].items():
        page = Path(config.site_dir, old, "index.html")
        page.parent.mkdir(parents=True, exist_ok=True)
        address = "../" * len(Path(old).parts) + new
        page.write_text(
            f'<!doctype html><meta http-equiv="refresh" content="0; url={address}"><a href="{address}">moved</a>',
            "utf-8",
        )
