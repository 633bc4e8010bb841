"""TOML, with errors that name the line but never quote it."""

import re
import sys
from typing import Any

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

# The parser's time and memory are quadratic in the depth of a key. A valid config has one bracket.
_NESTING_MARKS_MAX = 64
# A comment, a string, or a character that nests a key or a value. An unclosed string matches too,
# so that no text is scanned twice.
_TOKEN = re.compile(
    r"#[^\n]*|'{3}.*?(?:'{3,5}|\Z)|'[^'\n]*'?"
    r'|(?P<basic>"{3}(?:\\.?|[^\\])*?(?:"{3,5}|\Z)|"(?:\\.|[^"\\\n])*"?)'
    r"|(?P<mark>[.{\[])",
    re.DOTALL,
)
_ESCAPE = re.compile(r"\\.")


def parse_toml(content: bytes) -> dict[str, Any]:
    """Raise `ValueError` unless the content is TOML in UTF-8."""
    try:
        text = _prepare(content.decode("utf-8-sig"))
        return tomllib.loads(text)
    except UnicodeDecodeError:
        raise ValueError("the file is not UTF-8; save it as UTF-8") from None
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"line {_line_of(str(error), text)}: invalid TOML") from None


def _prepare(text: str) -> str:
    r"""Refuse deep nesting, and rewrite TOML 1.1's `\xHH`, which the other libraries accept."""
    marks = 0

    def rewrite(token: re.Match[str]) -> str:
        nonlocal marks
        marks += token.lastgroup == "mark"
        if marks > _NESTING_MARKS_MAX:
            line = text.count("\n", 0, token.start()) + 1
            raise ValueError(
                f"line {line}: a client config has no tables, dotted keys or nested lists"
            )
        if token.lastgroup == "basic":
            return _ESCAPE.sub(lambda escape: escape[0].replace(r"\x", r"\u00"), token[0])
        return token[0]

    return _TOKEN.sub(rewrite, text)


def _line_of(message: str, text: str) -> int:
    """Before Python 3.14, only the error's message has its position."""
    if position := re.search(r"\(at line (\d+), column \d+\)\Z", message):
        return int(position[1])
    # The parser looks for a closing quote up to the end of the file.
    end = text.rfind("'") if message.startswith('Expected "\'"') else len(text.rstrip())
    return text.count("\n", 0, end) + 1
