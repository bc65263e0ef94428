"""Runs the examples of src/docs/guide/s3-clients.md, and tests the state lock of its OpenTofu backend.

Usage: python3 manual.py MANUAL ADDRESS, in a scratch directory with `node_modules` and with an access key exported.
"""

import pathlib
import re
import subprocess
import sys

manual, address = sys.argv[1:]
# The command that reads a code block of each language. `browser.mjs` runs the HTML.
COMMANDS = {"python": "python-data", "js": "node --input-type=module", "hcl": "cat >main.tf", "html": "true"}
SETUP = """
export RCLONE_CONFIG=rclone.conf
aws() { python-aws -m awscli "$@"; }
duckdb() { command duckdb -unsigned "$@"; }  # conda-forge's build of httpfs lacks DuckDB's signature.
"""
# The provisioner runs while `tofu apply` holds the lock. The last plan shows that the state was saved and unlocked.
LOCK_TEST = """
cat >lock.tf <<'END'
resource "terraform_data" "second_writer" {
  provisioner "local-exec" { command = "! tofu plan 2>refused" }
}
END
tofu apply -auto-approve
grep 'Error acquiring the state lock' refused
grep PreconditionFailed refused
tofu plan -detailed-exitcode
"""

text = pathlib.Path(manual).read_text().replace("127.0.0.1:7490", address)
blocks = re.findall(r"```(\w*)\n(.*?)```", text, re.DOTALL)
steps = [code if language == "sh" else f"{COMMANDS[language]} <<'END'\n{code}END\n" for language, code in blocks]
sys.exit(subprocess.call(["sh", "-exc", "".join([SETUP, *steps, LOCK_TEST])]))
