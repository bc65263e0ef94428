"""A model of a container engine and a kubelet on top of buildah and runc, for image.py.

It must run as root in new mount, network and PID namespaces. Every container gets a new IP address on one bridge, and
resolves names through a DNS server in this process.
"""

import base64
import itertools
import json
import os
import re
import socket
import struct
import subprocess
import threading
import time
import uuid
from pathlib import Path

import yaml

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
GATEWAY = "10.88.0.1"
DEADLINE_SECONDS = 120


def run(*command):
    result = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=DEADLINE_SECONDS)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout.strip()


def wait_for(what, condition):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timeout: {what}"
        time.sleep(0.05)


def parse_bytes(text):
    number, unit = re.fullmatch(r"(\d+)([mg])i?", text.lower()).groups()
    return int(number) << {"m": 20, "g": 30}[unit]


class Engine:
    """The image, the network and the containers of one scenario."""

    def __init__(self, program):
        self.names, self.containers, self.numbers = {}, [], itertools.count(2)
        # These mounts disappear with the namespace, so no file that belongs to root is left behind.
        self.dir = Path.cwd()
        for path in (self.dir, "/run"):
            run("mount", "-t", "tmpfs", "tmpfs", path)
        os.chdir(self.dir)
        os.umask(0o022)
        Path("storage.conf").write_text(f'[storage]\ndriver="vfs"\nrunroot="/run/b"\ngraphroot="{self.dir}/images"\n')
        os.environ.update(CONTAINERS_STORAGE_CONF=f"{self.dir}/storage.conf", ENGINE="buildah", NAMESPACE="quorate")
        os.environ["PATH"] = f"{Path(program).parent}:{os.environ['PATH']}"
        self.tag = re.search(r"^IMAGE \?= (.*)", (DEPLOY.parent / "Makefile").read_text(), re.M)[1]
        print(run(DEPLOY / "image", program, self.tag))
        self.config = json.loads(run("buildah", "inspect", "--type=image", self.tag))["OCIv1"]["config"]
        self.root = run("buildah", "mount", run("buildah", "from", "--pull-never", self.tag))
        for line in ("link set lo up", "link add br0 address 02:00:00:00:00:01 up type bridge"):
            run("ip", *line.split())
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "br0")
        dns = socket.socket(type=socket.SOCK_DGRAM)
        dns.bind((GATEWAY, 53))
        threading.Thread(target=self.serve_dns, args=[dns], daemon=True).start()
        search = "quorate.svc.cluster.local svc.cluster.local cluster.local"
        Path("resolv.conf").write_text(f"nameserver {GATEWAY}\nsearch {search}\noptions ndots:5\n")

    def serve_dns(self, server):
        """Answers queries for A records from `names` (RFC 1035, section 4.1)."""
        while True:
            query, client = server.recvfrom(512)
            labels, at = [], 12
            while query[at]:
                labels.append(query[at + 1 : at + 1 + query[at]].decode())
                at += 1 + query[at]
            address, answer = self.names.get(".".join(labels)), b""
            if address and query[at + 1 : at + 3] == b"\0\1":
                answer = struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(address)
            header = struct.pack("!HHHHH", 0x8580 if address else 0x8583, 1, bool(answer), 0, 0)
            server.sendto(query[:2] + header + query[12 : at + 5] + answer, client)

    def new_directory(self, kind):
        path = self.dir / f"{kind}-{uuid.uuid4().hex[:12]}"
        path.mkdir()
        return path

    def close(self):
        for container in self.containers:
            subprocess.run(["runc", "delete", "--force", container.id], check=False)
            print(f"--- {container.name} at {container.ip}\n{container.log()[-6000:]}")


class Container:
    """A container with a read-only root, no capabilities and one CPU. A mount is (source, target, "ro" or "rw")."""

    def __init__(self, engine, name, args, env=None, mounts=(), memory="1g", user=None, cwd=None):
        number, self.bundle = next(engine.numbers), engine.new_directory("quorate-test")
        self.engine, self.name, self.id, self.ip = engine, name, self.bundle.name, f"10.88.0.{number}"
        run("ip", "netns", "add", self.id)
        run("ip", *f"link add v{number} up master br0 type veth peer name eth0 netns {self.id}".split())
        for line in ("link set lo up", "link set eth0 up", f"address add {self.ip}/24 dev eth0"):
            run("ip", "-n", self.id, *line.split())
        run("runc", "spec", "--bundle", self.bundle)
        spec, image = json.loads((self.bundle / "config.json").read_text()), engine.config
        spec["root"] = {"path": engine.root, "readonly": True}
        spec["process"].update(
            terminal=False,
            args=image["Entrypoint"] + (args or image["Cmd"]),
            env=image["Env"] + [f"{variable}={value}" for variable, value in (env or {}).items()],
            cwd=cwd or image["WorkingDir"],
            user=user or dict(zip(("uid", "gid"), map(int, image["User"].split(":")))),
            capabilities={},
        )
        assert spec["process"]["user"]["uid"] != 0
        for source, target, mode in [*mounts, (engine.dir / "resolv.conf", "/etc/resolv.conf", "ro")]:
            spec["mounts"].append({"source": str(source), "destination": target, "options": ["bind", mode]})
        linux = spec["linux"]
        next(each for each in linux["namespaces"] if each["type"] == "network")["path"] = f"/run/netns/{self.id}"
        linux["resources"].update(memory={"limit": parse_bytes(memory)}, cpu={"quota": 100_000, "period": 100_000})
        (self.bundle / "config.json").write_text(json.dumps(spec))
        with open(self.bundle / "log", "w") as log:
            command = ["runc", "run", "--bundle", self.bundle, self.id]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.mounts = [Path(mount["source"]) for mount in spec["mounts"] if "bind" in mount.get("options", [])]
        engine.containers.append(self)
        engine.names[name] = self.ip

    def log(self):
        return (self.bundle / "log").read_text()

    def private_keys(self):
        """Returns the names of the key files in the container's mounts."""
        return {file.name for path in self.mounts for file in [path, *path.glob("**/*.key")] if file.suffix == ".key"}

    def wait_for(self, what, condition):
        wait_for(f"{self.name}: {what}", lambda: self.process.poll() is not None or condition())
        assert self.process.poll() is None, f"{self.name} exited before: {what}"

    def wait_for_log(self, text):
        self.wait_for(text, lambda: text in self.log())

    def exec(self, *command):
        command = ["runc", "exec", self.id, *command]
        return subprocess.run(command, input="", capture_output=True, text=True, timeout=DEADLINE_SECONDS)

    def finish(self, code=0):
        """Waits for the exit, checks its code, releases the name and the address, and returns the output."""
        assert self.process.wait(DEADLINE_SECONDS) == code, f"{self.name} exited with {self.process.returncode}"
        self.engine.names.pop(self.name, None)
        run("ip", "netns", "delete", self.id)
        return self.log()

    def stop(self, code=0):
        run("runc", "kill", self.id, "TERM")
        return self.finish(code)


class Kubelet:
    """Starts the pods of deploy/kubernetes, with their Secrets, volumes and environment variables."""

    def __init__(self, engine):
        self.engine, self.claims, self.secret_volumes = engine, {}, []
        kustomization = yaml.safe_load((DEPLOY / "kubernetes/kustomization.yaml").read_text())
        self.namespace = kustomization["namespace"]
        assert "{newName}:{newTag}".format(**kustomization["images"][0]) == engine.tag
        texts = [(DEPLOY / "kubernetes" / file).read_text() for file in kustomization["resources"]]
        self.objects = [each for text in texts for each in yaml.safe_load_all(text)]
        self.stateful_set, self.job = (self.all(kind)[0]["spec"] for kind in ("StatefulSet", "Job"))
        self.node_spec = self.stateful_set["template"]["spec"]
        self.apply_secrets()

    def all(self, kind):
        return [each for each in self.objects if each["kind"] == kind]

    def apply_secrets(self):
        objects = yaml.safe_load_all(run(DEPLOY / "kubernetes/secrets", self.stateful_set["replicas"]))
        self.secrets = {each["metadata"]["name"]: each["data"] for each in objects if each["kind"] == "Secret"}
        for volume in self.secret_volumes:
            self.write_secret(*volume)

    def create_secret(self, name, entries):
        self.secrets[name] = {key: base64.b64encode(value) for key, value in entries.items()}

    def write_secret(self, path, source, group):
        """Writes the files into a new directory, and switches the symbolic link `..data` to it."""
        previous, current = (path / "..data").resolve(), path / f"..{time.time_ns()}"
        current.mkdir()
        for name, text in self.secrets[source["secretName"]].items():
            (current / name).write_bytes(base64.b64decode(text))
            (current / name).chmod(source.get("defaultMode", 0o644) | 0o440)
            os.chown(current / name, 0, group)
            if not (path / name).is_symlink():
                (path / name).symlink_to(f"..data/{name}")
        (path / "..data_tmp").symlink_to(current.name)
        (path / "..data_tmp").rename(path / "..data")
        if previous.name != "..data":
            run("rm", "-r", previous)

    def attach(self, pod, group):
        """Mounts a pod's ext4 volume from a new block device, as after a move to another machine."""
        path = self.engine.new_directory("volume")
        if previous := self.claims.get(pod):
            run("mount", "-o", "remount,ro", previous)
            run("cp", "--sparse=always", f"{previous}.img", f"{path}.img")
        else:
            run("mkfs.ext4", "-q", f"{path}.img", "2G")
        run("mount", "-o", "loop,noinit_itable", f"{path}.img", path)
        # Some storage drivers apply `fsGroup` to all files at every mount, whatever `fsGroupChangePolicy` says.
        for file in [path, *path.rglob("*")]:
            os.chown(file, -1, group)
            file.chmod(file.stat().st_mode | (0o2770 if file.is_dir() else 0o660))
        self.claims[pod] = path
        return path

    def service_links(self):
        links, ip = {}, "10.96.0.10"
        # Includes the headless Service, which has links only if an operator gives it an address.
        for service in self.all("Service"):
            name = service["metadata"]["name"]
            for port in service["spec"]["ports"]:
                number, protocol = port["port"], port.get("protocol", "TCP").lower()
                url, link = f"{protocol}://{ip}:{number}", f"{name}_PORT_{number}_{protocol}"
                links |= {f"{name}_SERVICE_HOST": ip, f"{name}_SERVICE_PORT": number, f"{name}_PORT": url, link: url}
                links |= {f"{name}_SERVICE_PORT_{port['name']}": number}
                links |= {f"{link}_PROTO": protocol, f"{link}_PORT": number, f"{link}_ADDR": ip}
        return {name.upper().replace("-", "_"): value for name, value in links.items()}

    def start_pod(self, pod, spec, args=None, **overrides):
        [container], security, env = spec["containers"], spec["securityContext"], self.service_links()

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)

        fields = {"metadata.name": pod, "metadata.namespace": self.namespace}
        fields["requests.cpu"] = container["resources"].get("requests", {}).get("cpu")
        for source in container.get("envFrom", []):
            secret = self.secrets[source["secretRef"]["name"]]
            env |= {name: base64.b64decode(text).decode() for name, text in secret.items()}
        for variable in container["env"]:
            source = variable.get("valueFrom", {})
            field = source.get("fieldRef", {}).get("fieldPath") or source.get("resourceFieldRef", {}).get("resource")
            env[variable["name"]] = fields[field] if source else expand(variable["value"])
        secrets, group, mounts = {each["name"]: each["secret"] for each in spec["volumes"]}, security["fsGroup"], []
        for mount in container["volumeMounts"]:
            if source := secrets.get(mount["name"]):
                path = self.engine.new_directory("secret")
                self.secret_volumes.append((path, source, group))
                self.write_secret(path, source, group)
                if "subPathExpr" in mount:
                    # The mount keeps this version of the file when the Secret changes.
                    path = (path / expand(mount["subPathExpr"])).resolve(strict=True)
            else:
                path = self.attach(pod, group)
            mounts.append((path, mount["mountPath"], "ro" if mount.get("readOnly") else "rw"))
        name = f"{pod}.{self.stateful_set['serviceName']}.{self.namespace}.svc.cluster.local"
        user = {"uid": security["runAsUser"], "gid": security["runAsGroup"], "additionalGids": [group]}
        args, memory = args or list(map(expand, container["args"])), container["resources"]["limits"]["memory"]
        return Container(self.engine, name, args, env | overrides, mounts, memory, user)

    def start_node(self, ordinal, **overrides):
        return self.start_pod(f"quorate-{ordinal}", self.node_spec, **overrides)

    def start_job(self):
        return self.start_pod("create", self.job["template"]["spec"])

    def run_cron_job(self):
        spec = self.all("CronJob")[0]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        self.start_pod("backup", spec).finish()

    def start_cli(self, line):
        profile = "/etc/quorate/certs/admin.toml"
        return self.start_pod("cli", self.job["template"]["spec"], line.split(), QUORATE_PROFILE=profile)
