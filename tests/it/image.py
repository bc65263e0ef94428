"""The scenarios of image.rs. Usage: image.py PROGRAM SCENARIO"""

import http.client
import json
import random
import re
import shlex
import shutil
import socket
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import yaml
from image_runtime import DEADLINE_SECONDS, DEPLOY, Container, Engine, Kubelet, run, wait_for

SERVICE = "quorate-http.quorate.svc"


def request(container, path, port=7480, host=None, ca=None, token=None, body=None):
    """Sends a GET, or a PUT of `body`, over TLS if there is a `ca`. Returns the status and the text."""
    with closing(http.client.HTTPConnection(host or container.ip, port)) as connection:
        try:
            connection.sock = socket.create_connection((container.ip, port), DEADLINE_SECONDS)
        except ConnectionRefusedError:
            return None, "connection refused"
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if ca:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(ca)
            connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
        connection.request("PUT" if body else "GET", path, body, {"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def probe(kubelet, pod, kind):
    """Runs a probe of the StatefulSet, which uses the pod's IP address as the Host header."""
    [container] = kubelet.node_spec["containers"]
    target = container[f"{kind}Probe"]["httpGet"]
    [port] = [port["containerPort"] for port in container["ports"] if port["name"] == target["port"]]
    return request(pod, target["path"], port)[0]


def wait_for_probe(kubelet, pod, kind):
    pod.wait_for(f"the {kind} probe succeeds", lambda: probe(kubelet, pod, kind) == 200)


def find_json(output):
    """Returns the JSON object in a container's output, which includes standard error."""
    return json.JSONDecoder().raw_decode(output, output.index("{"))[0]


def issue_token(start_cli):
    start_cli("access grant app write table:*").finish()
    return find_json(start_cli("access token add app --json").finish())["token"]


def root_owned_0440_key(engine):
    kubelet = Kubelet(engine)
    assert not any("ca.key" in files for files in kubelet.secrets.values())
    secret = kubelet.node_spec["volumes"][0]["secret"]
    assert secret["defaultMode"] == 0o440
    # The data directory may also be the volume itself, which belongs to root and contains lost+found.
    settings = {"QUORATE_DATA_DIR": "/var/lib/quorate", "QUORATE_DRAIN_TIME": "0s"}
    pod = kubelet.start_node(0, **settings)
    pod.wait_for_log(" listening on ")
    assert pod.private_keys() == {"quorate-0.key"}
    run("quorate", "cert", "renew", "quorate-0")
    kubelet.apply_secrets()
    pod.stop()

    secret["defaultMode"] = 0o640
    pod = kubelet.start_node(0, **settings)
    pod.wait_for_log(" listening on ")
    assert ssl.get_server_certificate((pod.ip, 7443)) == Path("certs/quorate-0.crt").read_text()
    assert (kubelet.claims["quorate-0"] / "rocksdb").stat().st_mode & 0o077 == 0
    del secret["defaultMode"]
    assert "defaultMode 0440" in kubelet.start_node(1).finish(1)


def probe_by_pod_address(engine):
    kubelet = Kubelet(engine)
    pod, job = kubelet.start_node(0, HTTP_PROXY="http://192.0.2.1"), kubelet.start_job()
    wait_for_probe(kubelet, pod, "startup")
    assert (probe(kubelet, pod, "liveness"), probe(kubelet, pod, "readiness")) == (200, 503)
    assert pod.exec("quorate", "probe", "--live").returncode == 0
    result = pod.exec("quorate", "probe")
    assert result.returncode == 1 and "not ready" in result.stderr, result
    assert 'storage.memory = "4 GiB"' in pod.exec("quorate", "config", "check", "--show").stdout
    assert "QUORATE_HTTP_EXPOSE=true" in kubelet.start_node(1, QUORATE_HTTP_EXPOSE="false").finish(1)

    # The Job waits for the other pods. It has no handler for SIGTERM, which must stop it although it is process 1.
    job.wait_for_log("waiting: ")
    job.stop(143)
    create = "cluster create quorate-0=quorate-0.quorate.quorate.svc:7400 --admin-dir /etc/quorate/certs --wait 1m"
    kubelet.start_cli(create).finish()
    wait_for_probe(kubelet, pod, "readiness")
    kubelet.start_cli("probe quorate-0.quorate:7480").finish()
    for path in ("/metrics", "/v1/cluster/status"):
        assert (request(pod, path)[0], request(pod, path, host="evil.example.org")[0]) == (200, 403)
    assert request(pod, "/v1/kv/t/k", token=issue_token(kubelet.start_cli))[0] == 403

    # In contrast, a development cluster serves data to every host.
    volume = (kubelet.attach("dev", 65532), "/var/lib/quorate", "rw")
    dev = Container(engine, "dev", "dev --listen 0.0.0.0 --host dev --nodes 1".split(), mounts=[volume])
    dev.wait_for_log("press Ctrl-C")
    assert request(dev, "/v1/kv/default/k", host="dev", body="value")[0] == 200
    assert dev.exec("quorate", "get", "k").stdout == "value"
    assert "AccessDenied" in request(dev, "/", port=7490)[1]
    check_backup_cron_job(kubelet, dev)
    dev.stop()


def check_backup_cron_job(kubelet, dev):
    """Runs the container of the CronJob, with the development cluster `dev` as the S3 server."""
    roots = "/etc/ssl/certs/ca-certificates.crt"
    assert ssl.create_default_context(cafile=kubelet.engine.root + roots).get_ca_certs()
    key = find_json(dev.exec(*"quorate access key add dev --json".split()).stdout)
    signature = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{key['access_key']}:{key['secret_key']}"]
    signature += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--data", ""]
    run("curl", "--fail-with-body", "--noproxy", "*", *signature, "--request", "PUT", f"http://{dev.ip}:7490/backups")
    settings = {
        "QUORATE_BACKUP_REPOSITORY": "s3://backups/daily",
        "AWS_ENDPOINT_URL": f"http://{dev.ip}:7490",
        "AWS_ALLOW_HTTP": "true",
        "AWS_ACCESS_KEY_ID": key["access_key"],
        "AWS_SECRET_ACCESS_KEY": key["secret_key"],
    }
    run("env", "-i", *map("=".join, settings.items()), sys.argv[1], "backup", "init", "--key-file", "repository.key")
    kubelet.create_secret("quorate-backup", {name: value.encode() for name, value in settings.items()})
    kubelet.create_secret("quorate-backup-key", {"repository.key": Path("repository.key").read_bytes()})
    kubelet.run_cron_job()
    assert " in s3://backups/daily)" in kubelet.start_cli("status").finish()


def pods_restart_on_new_addresses_without_a_failed_write(engine):
    kubelet = Kubelet(engine)
    job = kubelet.start_job()
    pods = [kubelet.start_node(ordinal) for ordinal in range(kubelet.stateful_set["replicas"])]
    job.finish()
    for pod in pods:
        wait_for_probe(kubelet, pod, "readiness")
    wait_for("the DynamoDB API is healthy", lambda: request(pods[0], "/", 7491, SERVICE, "certs/ca.crt")[0] == 200)
    token, endpoints, written, done = issue_token(kubelet.start_cli), list(pods), [], threading.Event()

    def call(pod, key, body=None):
        return request(pod, f"/v1/kv/t/{key}", 7443, SERVICE, "certs/ca.crt", token, body)

    def write_through_the_service():
        """Never retries, so every pod must serve for as long as it is an endpoint."""
        while not done.wait(0.04):
            key, pod = str(len(written)), random.choice(list(endpoints))
            response = call(pod, key, key)
            assert response[0] == 200, (pod.name, response)
            written.append(key)

    def write_with_the_native_client():
        while not done.is_set():
            load = "bench run --rate 100 --keys 200 --warmup 0s --duration 10s --timeout 10s --verify --json"
            [report] = find_json(kubelet.start_cli(load).finish())["runs"]
            operations = report["operations"]
            assert operations["put"]["count"] > 0 and not any(each["errors"] for each in operations.values()), report

    def wait_for_writes():
        target = len(written) + 20
        wait_for("more writes", lambda: len(written) >= target or any(writer.done() for writer in writers))

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write_through_the_service), pool.submit(write_with_the_native_client)]
        try:
            wait_for_writes()
            for ordinal, pod in reversed(list(enumerate(pods))):
                run("runc", "kill", pod.id, "TERM")
                pod.wait_for("it is no longer ready", lambda: probe(kubelet, pod, "readiness") != 200)
                endpoints.remove(pod)
                pod.finish()
                wait_for_writes()
                pods[ordinal] = kubelet.start_node(ordinal)
                # DNS caches serve the previous address until after the pod has become ready.
                engine.names[pod.name] = pod.ip
                wait_for_probe(kubelet, pods[ordinal], "readiness")
                endpoints.append(pods[ordinal])
                wait_for_writes()
                engine.names[pod.name] = pods[ordinal].ip
        finally:
            done.set()
    for writer in writers:
        writer.result()
    assert kubelet.start_job().finish().count("already a member") == len(pods)

    # A volume that was attached again is the same disk. An empty one is not, and its pod rejoins by itself.
    def loss_reports():
        logs = "".join(container.log() for container in engine.containers)
        return [text in logs for text in ("replaced or rolled-back", "does not count toward read quorums")]

    assert not any(loss_reports())
    run("runc", "kill", pods[0].id, "KILL")
    pods[0].finish(137)
    del kubelet.claims["quorate-0"]
    pods[0] = kubelet.start_node(0)
    wait_for_probe(kubelet, pods[0], "readiness")
    wait_for("the node and a peer report the empty volume", lambda: all(loss_reports()))
    for key in written:
        assert (response := call(random.choice(pods), key)) == (200, key), (key, response)
    print(f"{len(written)} writes over HTTPS")


def compose_services_keep_their_data_across_down_and_up(engine):
    compose = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    services = compose["services"]

    def mount(text):
        source, target, options = (text + ":rw").split(":")[:3]
        path = engine.dir / source if source in compose["volumes"] else DEPLOY / source
        if source in compose["volumes"] and not path.exists():
            run("cp", "--archive", engine.root + target, path)
        return path.resolve(strict=True), target, options.split(",")[0]

    def start(name, line=None):
        service = services[name]
        assert service["image"] == engine.tag
        args, mounts = shlex.split(line or service.get("command", "")), map(mount, service["volumes"])
        memory = service.get("mem_limit", "1g")
        return Container(engine, name, args, service.get("environment"), mounts, memory, cwd=service.get("working_dir"))

    def up():
        start("certs").finish()
        nodes = {}
        for name in services["create"]["depends_on"]:
            [dependency] = services[name]["depends_on"]
            start(dependency).finish()
            nodes[name] = start(name)
            assert nodes[name].private_keys() == {f"{name}.key"}
        start("create").finish()
        for name, node in nodes.items():
            _, *check = services[name]["healthcheck"]["test"]
            node.wait_for("it is healthy", lambda: node.exec(*check).returncode == 0)
        return nodes

    nodes = up()
    start("cli", "put greeting hello").finish()
    token = issue_token(lambda line: start("cli", line))
    for node in nodes.values():
        node.stop()
    nodes = up()
    assert request(nodes["n1"], "/v1/kv/default/greeting", 7443, "localhost", "certs/ca.crt", token) == (200, "hello")
    assert request(nodes["n1"], "/_health", 7490)[0] == 200
    wait_for("the DynamoDB API is healthy", lambda: request(nodes["n1"], "/", 7491)[0] == 200)

    # The images of Prometheus and Grafana would have to be downloaded, so only their files are checked.
    for name in ("prometheus", "grafana"):
        for source, target, _ in map(mount, [text for text in services[name]["volumes"] if text.startswith(".")]):
            if name == "prometheus":
                shutil.copy(source, Path(target).name)
    run("promtool", "check", "config", "prometheus.yml")
    [job] = yaml.safe_load(Path("prometheus.yml").read_text())["scrape_configs"]
    targets = dict(group["targets"][0].split(":") for group in job["static_configs"])
    for name, node in nodes.items():
        assert request(node, "/metrics", int(targets[name]), name)[0] == 200


def compose_file_of_the_development_page_serves_both_apis(engine):
    page = (DEPLOY.parent / "src/docs/guide/development.md").read_text()
    services = yaml.safe_load(re.search(r"```yaml\n(.*?)```", page, re.DOTALL)[1])["services"]
    service, app = services["quorate"], services["app"]["environment"]
    assert service["image"] == engine.tag
    assert {f"{port.split(':')[-1]}/tcp" for port in service["ports"]} <= set(engine.config["ExposedPorts"])
    [(volume, target)] = [text.split(":") for text in service["volumes"]]
    run("cp", "--archive", engine.root + target, volume)

    def up():
        dev = Container(engine, "quorate", shlex.split(service["command"]), mounts=[(engine.dir / volume, target, "rw")])
        dev.wait_for("it is healthy", lambda: dev.exec(*service["healthcheck"]["test"][1:]).returncode == 0)
        return dev

    def call(api, path, *options):
        """Sends a request as the service `app`."""
        key = f"{app['AWS_ACCESS_KEY_ID']}:{app['AWS_SECRET_ACCESS_KEY']}"
        signature = ["--aws-sigv4", f"aws:amz:{app['AWS_REGION']}:{api}", "--user", key]
        url = app[f"AWS_ENDPOINT_URL_{api.upper()}"] + path
        network = ["--noproxy", "*", "--connect-to", f"quorate::{dev.ip}:"]
        return run("curl", "--fail-with-body", *network, *signature, *options, url)

    dev = up()
    for path in "/uploads/cat", "/invoices/1":
        call("s3", path, "-XPUT", "-dcontent", "-Hx-amz-content-sha256: UNSIGNED-PAYLOAD")
    headers = ["-Hcontent-type: application/x-amz-json-1.0", "-Hx-amz-target: DynamoDB_20120810.ListTables"]
    assert json.loads(call("dynamodb", "/", "-d{}", *headers)) == {"TableNames": []}
    dev.stop()
    dev = up()
    assert request(dev, "/uploads/cat", 7490, "localhost") == (200, "content")
    assert request(dev, "/invoices/1", 7490, "localhost")[0] == 403
    assert request(dev, "/minio/health/live", 7490, "quorate")[0] == 200
    assert request(dev, "/console", host="localhost")[0] == 200


if __name__ == "__main__":
    with closing(Engine(sys.argv[1])) as scenario_engine:
        globals()[sys.argv[2]](scenario_engine)
