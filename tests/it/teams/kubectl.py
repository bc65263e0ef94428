"""A mock of the commands of kubectl in "Share a cluster". Its issuer is in the variable MOCK_KUBERNETES_ISSUER.

`exec` runs its command on this machine, with the variables and the projected files that the pod's manifest asks for.
"""

import json
import os
import pathlib
import shutil
import subprocess
import sys

import yaml
from issuer import SigningKey, key_set

STATE = pathlib.Path.home() / "kubernetes"
ISSUER = os.environ["MOCK_KUBERNETES_ISSUER"]
STATE.mkdir(exist_ok=True)
KEY = SigningKey(STATE / "service-accounts", "RS256")


def run_in_pod(namespace, name, command):
    pod = yaml.safe_load((STATE / f"{namespace}.pod.{name}").read_text())["spec"]
    account = pod["serviceAccountName"]
    assert (STATE / f"{namespace}.serviceaccount.{account}").exists()
    (container,), (volume,) = pod["containers"], pod["volumes"]
    (mount,) = container["volumeMounts"]
    assert mount["name"] == volume["name"]
    files = STATE / "volume"
    files.mkdir(exist_ok=True)
    for source in volume["projected"]["sources"]:
        if token := source.get("serviceAccountToken"):
            claims = {"iss": ISSUER, "aud": [token["audience"]], "sub": f"system:serviceaccount:{namespace}:{account}"}
            (files / token["path"]).write_text(KEY.sign(claims))
        else:
            shutil.copytree(STATE / f"{namespace}.configmap.{source['configMap']['name']}", files, dirs_exist_ok=True)
    environment = {entry["name"]: entry["value"].replace(mount["mountPath"], str(files)) for entry in container["env"]}
    environment |= {"PATH": os.environ["PATH"], "HOME": str(STATE), "AWS_EC2_METADATA_DISABLED": "true"}
    assert environment["AWS_ENDPOINT_URL"].startswith("https://127."), "the SDK would contact AWS"
    sys.exit(subprocess.call(command, env=environment))


match sys.argv[1:]:
    case ["get", "--raw", "/.well-known/openid-configuration"]:
        print(json.dumps({"issuer": ISSUER}))
    case ["get", "--raw", "/openid/v1/jwks"]:
        print(key_set(KEY))
    case ["-n", namespace, "create", "serviceaccount", name]:
        (STATE / f"{namespace}.serviceaccount.{name}").touch()
    case ["-n", namespace, "create", "configmap", name, "--from-file", path]:
        (directory := STATE / f"{namespace}.configmap.{name}").mkdir()
        shutil.copy(path, directory)
    case ["-n", namespace, "apply", "-f", "-"]:
        manifest = sys.stdin.read()
        (STATE / f"{namespace}.pod.{yaml.safe_load(manifest)['metadata']['name']}").write_text(manifest)
    case ["-n", namespace, "wait", "--for=condition=Ready", pod]:
        assert (STATE / f"{namespace}.{pod.replace('/', '.')}").exists()
    case ["-n", namespace, "exec", name, "--", *command]:
        run_in_pod(namespace, name, command)
    case arguments:
        sys.exit(f"the mock of kubectl does not support {arguments}")
