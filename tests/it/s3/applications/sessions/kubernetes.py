"""SDKs exchange a service-account token of a real kube-apiserver. Those of AWS get only environment variables."""

import json
import os
import pathlib
import secrets
import socket
import ssl
import sys
import urllib.request

from cluster import BUCKET, INSTALLED, SCRIPTS, expect_success, main, role_arn, run, s3_client, start_server

ISSUER = "https://kubernetes.default.svc.cluster.local"
ADMIN_TOKEN = secrets.token_hex()
PORT = 6443
# Each program stores `hello` under the key in its argument.
PODS = {
    "boto3": [sys.executable, SCRIPTS / "pod_boto3.py"],
    "javascript": ["node", "pod.mjs"],
    "java": ["java", "--class-path", f"{INSTALLED}/target/dependency/*", SCRIPTS / "Pod.java"],
    "minio": [sys.executable, SCRIPTS / "pod_minio.py"],
}


def call(path, document=None):
    headers = {"authorization": f"Bearer {ADMIN_TOKEN}", "content-type": "application/json"}
    request = urllib.request.Request(
        f"https://127.0.0.1:{PORT}{path}", document and json.dumps(document).encode(), headers
    )
    context = ssl.create_default_context(cafile="api/apiserver.crt")
    # The certificate that the server generates has no authority key identifier.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    with urllib.request.urlopen(request, context=context) as reply:
        return reply.read()


def start_kubernetes():
    etcd = "http://127.0.0.1:2379"
    options = [f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", "--listen-peer-urls=unix://peers:0"]
    start_server("etcd", ["etcd", *options], lambda: socket.create_connection(("127.0.0.1", 2379)).close())
    pathlib.Path("tokens.csv").write_text(f"{ADMIN_TOKEN},admin,admin,system:masters\n")
    # kubeadm also creates an RSA key.
    expect_success(run("openssl", "genrsa", "-out", "signing.key", "2048"))
    command = f"""kube-apiserver --etcd-servers={etcd} --cert-dir=api --token-auth-file=tokens.csv
        --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={PORT} --endpoint-reconciler-type=none
        --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24 --service-account-issuer={ISSUER}
        --service-account-key-file=signing.key --service-account-signing-key-file=signing.key"""
    start_server("kube-apiserver", command.split(), lambda: call("/readyz"))
    call("/api/v1/namespaces", {"metadata": {"name": "data"}})
    for account in ("etl", "web"):
        call("/api/v1/namespaces/data/serviceaccounts", {"metadata": {"name": account}})


def pod_environment(account, audience):
    """Requests a token as a kubelet does for a projected volume, and returns the variables of a pod that mounts it."""
    reply = call(f"/api/v1/namespaces/data/serviceaccounts/{account}/token", {"spec": {"audiences": [audience]}})
    file = pathlib.Path(f"{account}-{audience}.token").resolve()
    file.write_text(json.loads(reply)["status"]["token"])
    return {"AWS_ROLE_ARN": role_arn("etl"), "AWS_WEB_IDENTITY_TOKEN_FILE": str(file)}


def expect_failure(result, text):
    assert result.returncode != 0 and text in result.stdout, f"{result.args} did not report {text}:\n{result.stdout}"


def test(cluster):
    start_kubernetes()
    pathlib.Path("keys.json").write_bytes(call("/openid/v1/jwks"))
    cluster.access(f"issuer add {ISSUER} --jwks-file keys.json")
    cluster.access(f"grant etl write bucket:{BUCKET}/raw/*")
    cluster.access(f"trust add etl --issuer {ISSUER} --audience quorate --subject system:serviceaccount:data:etl")
    # Node.js looks for packages next to the script.
    (SCRIPTS / "pod.mjs").copy("pod.mjs")
    os.symlink(INSTALLED / "node_modules", "node_modules")

    trusted = pod_environment("etl", "quorate")
    other_account = pod_environment("web", "quorate")
    other_audience = pod_environment("etl", "vault")
    admin = s3_client(cluster.admin_key)
    for name, command in PODS.items():
        key = f"raw/{name}"
        # The messages show that an SDK can read the errors of STS. That of MinIO reports only their status.
        subject_error = "status code 403" if name == "minio" else "no trust rule maps the subject"
        audience_error = "status code 400" if name == "minio" else "no trust rule has the audience"
        expect_failure(run(*command, key, **other_account), subject_error)
        expect_failure(run(*command, key, **other_audience), audience_error)
        expect_failure(run(*command, f"raw-private/{name}", **trusted), "AccessDenied")
        expect_success(run(*command, key, **trusted))
        assert admin.get_object(Bucket=BUCKET, Key=key)["Body"].read() == b"hello"


main(test)
