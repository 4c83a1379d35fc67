"""Rewrites the generated pages of the manual."""

from scripts.reference import PAGES, render

if __name__ == "__main__":
    for page in PAGES:
        page.write_text(render(page), encoding="utf-8")
