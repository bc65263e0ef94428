"""Writes each case of `tests/alerts.yml` to its own file in the working directory. Usage: split_alert_tests.py GRAFANA

promtool evaluates every rule for each simulated minute, so each case gets only the alerts that it checks. A case with
a query gets all of them.
"""

import json
import sys
from pathlib import Path

import yaml

grafana = Path(sys.argv[1])
suite = yaml.safe_load((grafana / "tests/alerts.yml").read_text())
files = [yaml.safe_load((grafana / "tests" / name).read_text()) for name in suite["rule_files"]]
rules = [rule for file in files for group in file["groups"] for rule in group["rules"]]
for number, case in enumerate(suite["tests"]):
    names = {test["alertname"] for test in case.get("alert_rule_test", [])}
    alerts = [rule for rule in rules if "alert" in rule and (rule["alert"] in names or "promql_expr_test" in case)]
    assert names <= {alert["alert"] for alert in alerts}, f"{case['name']}: an alert does not exist"
    records = [rule for rule in rules if "record" in rule and any(rule["record"] in it["expr"] for it in alerts)]
    Path(f"{number}.rules").write_text(json.dumps({"groups": [{"name": "case", "rules": records + alerts}]}))
    Path(f"{number}.test").write_text(json.dumps({**suite, "rule_files": [f"{number}.rules"], "tests": [case]}))
