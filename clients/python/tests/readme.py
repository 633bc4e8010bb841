"""Runs the README's `py` blocks, which need other packages. `make package` runs the rest."""

import re
from pathlib import Path


def run_example(heading, **names):
    text = (Path(__file__).parents[1] / "README.md").read_text()
    exec(re.search(f"## {heading}\n.*?```py\n(.*?)```", text, re.DOTALL)[1], names)
    return names
