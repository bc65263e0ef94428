#!/usr/bin/env python3
"""Converts a Debian dpkg status file to JSON lines for `quorate import`, to give the tests realistic input.

    dpkg_to_jsonl.py [STATUS] > packages.jsonl        STATUS defaults to /var/lib/dpkg/status; - is standard input

Each stanza becomes one line, in file order:

    {"table":"dpkg","key":"<package>:<architecture>","sort":"<version>","value":"<the stanza's text>"}

The value is the unmodified stanza with its final newline, so joining the values with newlines reproduces the file.
Without an Architecture field, the key is the package name. Without a Version field, the sort key is empty. Data that is
not valid UTF-8 goes into key_base64, sort_base64 or value_base64 instead of key, sort or value.
The output is deterministic. The number of stanzas is printed to standard error.
"""

import base64
import json
import sys


def stanzas(data):
    """Yields (line number, text) for each stanza. Blank lines separate stanzas."""
    first, lines = 1, []
    for number, line in enumerate(data.splitlines(keepends=True), start=1):
        if line.strip(b" \t\r\n"):
            if not lines:
                first = number
            lines.append(line)
        elif lines:
            yield first, b"".join(lines)
            lines = []
    if lines:
        yield first, b"".join(lines)


def field(stanza, name):
    """Returns a one-line field, or empty bytes if absent. Continuation lines start with a space and match no name."""
    for line in stanza.split(b"\n"):
        found, colon, value = line.partition(b":")
        if colon and found.lower() == name:
            return value.strip(b" \t\r")
    return b""


def put(row, name, data):
    """Adds a field to the row, as text if it is valid UTF-8 and as base64 otherwise."""
    try:
        row[name] = data.decode("utf-8")
    except UnicodeDecodeError:
        row[name + "_base64"] = base64.b64encode(data).decode("ascii")


def main(arguments):
    if len(arguments) > 1 or arguments[:1] in (["-h"], ["--help"]):
        print(__doc__, end="")
        return 0 if len(arguments) == 1 else 2
    path = arguments[0] if arguments else "/var/lib/dpkg/status"
    try:
        if path == "-":
            data = sys.stdin.buffer.read()
        else:
            with open(path, "rb") as file:
                data = file.read()
    except OSError as error:
        print(f"dpkg_to_jsonl: cannot read {path}: {error.strerror}", file=sys.stderr)
        return 1
    count = 0
    for line, stanza in stanzas(data):
        package, architecture = field(stanza, b"package"), field(stanza, b"architecture")
        if not package:
            print(f"dpkg_to_jsonl: {path}:{line}: the stanza has no Package field", file=sys.stderr)
            return 1
        row = {"table": "dpkg"}
        put(row, "key", package + b":" + architecture if architecture else package)
        put(row, "sort", field(stanza, b"version"))
        put(row, "value", stanza)
        print(json.dumps(row, ensure_ascii=True, separators=(",", ":")))
        count += 1
    print(f"dpkg_to_jsonl: {count} stanzas of {path}", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
