"""Runs the examples of src/docs/guide/dynamodb.md, and compares their output with the `text` blocks that follow them.

Usage: python3 manual.py LANGUAGE..., in a scratch directory and with an endpoint and an access key in the environment.
"""

import os
import pathlib
import re
import subprocess
import sys

SECTIONS = ["Quick start", "Clients", "Errors"]
# The command that reads a code block of each language.
COMMANDS = {"sh": ". /dev/stdin", "python": "python-aws", "js": "node --input-type=module"}
# The examples must configure the endpoint themselves.
SETUP = 'unset ${!AWS_ENDPOINT_URL*} AWS_REGION AWS_DEFAULT_REGION; aws() { python-aws -m awscli "$@"; }\n'

manual = (pathlib.Path(__file__).parents[4] / "src/docs/guide/dynamodb.md").read_text()
manual = manual.replace("http://127.0.0.1:7491", os.environ["AWS_ENDPOINT_URL_DYNAMODB"])
text = "".join(manual.split(f"\n## {section}\n")[1].split("\n## ")[0] for section in SECTIONS)
blocks = re.findall(r"```(\w+)\n(.*?)```(?:\s*```text\n(.*?)```)?", text, re.DOTALL)
blocks = [block for block in blocks if block[0] in sys.argv[1:]]
assert {language for language, _, _ in blocks} == set(sys.argv[1:])
steps = [f"{COMMANDS[language]} >{index}.out <<'END'\n{code}END\n" for index, (language, code, _) in enumerate(blocks)]
subprocess.run(["bash", "-exc", "".join([SETUP, *steps])], check=True)
for index, (_, code, expected) in enumerate(blocks):
    found = pathlib.Path(f"{index}.out").read_text()
    assert not expected or found == expected, f"{code}printed\n{found}"
