"""Follows "Adding a domain" of CONTRIBUTING.md in a copy of the repository."""

import re
import shutil
import subprocess

from tools.markdown import ROOT, blocks, sections

GUIDE = ROOT / "CONTRIBUTING.md"


def edited_files():
    """The text of each file after the guide's edits. The old lines of each edit must occur exactly once."""
    texts = {}
    for block in blocks(GUIDE, "diff"):
        for edit in f"\n{block.text}".split("\n@@ ")[1:]:
            name, *lines = edit.splitlines()
            old, new = ("".join(f"\n{each[1:]}" for each in lines if each[0] != sign) + "\n" for sign in "+-")
            text = texts.get(name) or (ROOT / name).read_text()
            assert text.count(old) == 1, f"{block} no longer applies to {name}: {old}"
            texts[name] = text.replace(old, new)
    return texts


def with_example_domain(copy):
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
        if (ROOT / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name)
    [command] = re.findall(r"`(cp .*?)`", sections(GUIDE)["Adding a domain"])
    subprocess.run(["sh", "-c", command], cwd=copy, check=True)
    for name, text in edited_files().items():
        (copy / name).write_text(text)
    return copy
