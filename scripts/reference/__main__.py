"""Rewrites the generated pages of the manual, and the CommonJS files of the npm package."""

from scripts.reference import PAGES, commonjs, render

if __name__ == "__main__":
    for page in PAGES:
        page.write_text(render(page), encoding="utf-8")
    for file, text in commonjs.files().items():
        file.write_text(text, encoding="utf-8")
