"""The text of messages, which stays short and on one line whatever input it quotes."""

# The characters of one quoted input, and of a whole message. A node's message has at most 2,048 bytes.
EXCERPT_MAX = 256
MESSAGE_MAX = 2500


def excerpt(value: object) -> str:
    """Returns the `repr` of a value, without its middle if it is long."""
    return _shorten(repr(value), EXCERPT_MAX)


def single_line(message: str) -> str:
    """Escapes line breaks and other control characters, and keeps only the ends of a very long message."""
    escaped = (char if char.isprintable() else repr(char)[1:-1] for char in _shorten(message, MESSAGE_MAX))
    return _shorten("".join(escaped), MESSAGE_MAX)


def _shorten(text: str, length_max: int) -> str:
    kept = (length_max - 3) // 2
    return text if len(text) <= length_max else f"{text[:kept]}...{text[-kept:]}"
