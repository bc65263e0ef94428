"""Three local nodes of Quorate, Cassandra, MinIO or Garage.

Quorate, Cassandra and Garage keep three replicas, and encrypt between their nodes. `Minio` keeps 1.5 copies and uses no
TLS. `MinioTls` keeps two copies, which is the most that it can, and uses TLS.
"""

import abc
import contextlib
import http.client
import json
import os
import re
import secrets
import socket
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path

# Each node has a loopback address of its own, because all nodes of Cassandra must use the same ports.
HOSTS = ("127.0.5.1", "127.0.5.2", "127.0.5.3")
START_SECONDS_MAX = 600
# The time for the third replica to finish the writes of a round.
SETTLE_SECONDS = 0.3

QUORATE_CONFIG = """
name = "n{node}"
data_dir = "n{node}"
listen = "{host}:7400"
durability = "{durability}"
tls = {{ certificate = "certs/n{node}.crt", key = "certs/n{node}.key", ca = "certs/ca.crt" }}
http = {{ listen = "{host}:7480" }}
s3 = {{ listen = "{host}:7490", {s3_tls} }}
dynamodb = {{ listen = "{host}:7491", tls = "off" }}
storage = {{ memory = "4 GiB", disk_reserve = "1 GiB" }}
shards = {shards}
"""
# Garage's manual recommends this block size for fast networks. The objects are random, and would not compress.
GARAGE_CONFIG = """
metadata_dir = "n{node}/meta"
data_dir = "n{node}/data"
db_engine = "lmdb"
replication_factor = 3
consistency_mode = "consistent"
metadata_fsync = {fsync}
data_fsync = {fsync}
block_size = "10MiB"
compression_level = "none"
rpc_secret = "{secret}"
rpc_bind_addr = "{host}:3901"
rpc_public_addr = "{host}:3901"
s3_api = {{ api_bind_addr = "{host}:3900", s3_region = "us-east-1" }}
"""
LOGBACK_CONFIG = """<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%date %level %message%n</pattern></encoder>
  </appender>
  <root level="WARN"><appender-ref ref="console"/></root>
</configuration>"""
# The packages of the JDK whose private members Cassandra accesses.
OPEN_PACKAGES = [
    *(f"java.{name}" for name in ("io", "nio", "net", "math", "lang", "lang.ref", "lang.reflect")),
    *(f"java.util{name}" for name in ("", ".concurrent", ".concurrent.atomic")),
    *(f"jdk.internal.{name}" for name in ("misc", "ref", "util")),
    "sun.nio.ch",
]


def cpu_seconds(task: Path) -> float:
    """Returns the CPU time of the process or thread with this directory in /proc."""
    fields = (task / "stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Cluster(abc.ABC):
    """The processes of one store. A subclass also provides `create`."""

    def __init__(self, directory: Path, waits_for_fsync: bool) -> None:
        directory.mkdir()
        self.directory = directory
        self.waits_for_fsync = waits_for_fsync
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    @abc.abstractmethod
    def command(self, node: int) -> Sequence[str | Path]: ...

    @abc.abstractmethod
    def is_ready(self, host: str) -> bool: ...

    def close(self) -> None:
        for node in list(self.processes):
            self.kill(node)

    def kill(self, node: int) -> None:
        process = self.processes.pop(node)
        process.kill()
        process.wait()

    def start(self, node: int) -> None:
        with open(self.directory / f"n{node}.log", "a") as log:
            self.processes[node] = subprocess.Popen(self.command(node), cwd=self.directory, stdout=log, stderr=log)

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_SECONDS_MAX
        for node, process in self.processes.items():
            while process.poll() is None and time.monotonic() < deadline:
                with contextlib.suppress(OSError):
                    if self.is_ready(HOSTS[node]):
                        break
                time.sleep(0.1)
            else:
                log = (self.directory / f"n{node}.log").read_text()
                raise RuntimeError(f"node {node} of {type(self).__name__} did not start:\n{log[-4000:]}")

    def run(self, *command: str) -> str:
        result = subprocess.run(command, cwd=self.directory, capture_output=True, text=True)
        if result.returncode != 0:
            raise RuntimeError(f"{' '.join(command)} failed: {result.stdout}{result.stderr}")
        return result.stdout

    def proc_directories(self) -> list[Path]:
        return [Path(f"/proc/{process.pid}") for process in self.processes.values()]

    def proc_sum(self, file: str, field: str) -> int:
        texts = [(directory / file).read_text() for directory in self.proc_directories()]
        return sum(int(re.findall(rf"(?m)^{field}:\s+(\d+)", text)[0]) for text in texts)

    def explain_failures(self) -> str:
        """Returns what the servers know about the requests that have failed."""
        return self.run("tail", "--lines=10", *(f"n{node}.log" for node in self.processes))

    def compiler_threads(self) -> list[Path]:
        threads = []
        for directory in self.proc_directories():
            for task in (directory / "task").iterdir():
                # Other threads come and go.
                with contextlib.suppress(OSError):
                    if "Compiler" in (task / "comm").read_text():
                        threads.append(task)
        return threads

    def counters(self) -> dict[str, float]:
        """Returns the CPU seconds without those of the JIT compiler, the latter, and the bytes written to the disk."""
        jit = sum(map(cpu_seconds, self.compiler_threads()))
        cpu = sum(map(cpu_seconds, self.proc_directories())) - jit
        return {"cpu": cpu, "jit": jit, "written": self.proc_sum("io", "write_bytes")}

    def memory_mib_per_node(self) -> float:
        return self.proc_sum("status", "RssAnon") / 1024 / len(self.processes)

    def disk_mib_per_node(self) -> float:
        blocks = 0
        for file in self.directory.glob("n?/**/*"):
            with contextlib.suppress(FileNotFoundError):
                blocks += file.stat().st_blocks
        return blocks / 2048 / len(HOSTS)


class ObjectStore(Cluster):
    """A cluster with an S3 API. `guarantees.py` tests the constants against the running processes."""

    # The bytes on all disks per byte of an object.
    COPIES = 3.0
    ENCRYPTS_BETWEEN_NODES = True
    # Each node must make a system call that matches each pattern when it stores a large object: the first for the data,
    # and the second for the metadata. The patterns apply to the output of `strace --decode-fds=path`.
    SYNC_CALLS: tuple[str, str]

    s3_endpoints: Sequence[str]
    # The certificate that clients must trust, if the S3 API uses TLS.
    ca: Path | None = None

    def create_certificate(self, hosts: Sequence[str]) -> None:
        """Creates a self-signed certificate for the S3 API, under the file names that MinIO expects."""
        (self.directory / "s3-certs").mkdir()
        self.ca = self.directory / "s3-certs/public.crt"
        self.run(
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"),
            *("-subj", "/CN=benchmark", "-addext", "basicConstraints=critical,CA:FALSE"),
            *("-addext", f"subjectAltName={','.join(f'IP:{host}' for host in hosts)}"),
            *("-keyout", "s3-certs/private.key", "-out", str(self.ca)),
        )

    def tls_context(self) -> ssl.SSLContext | None:
        return ssl.create_default_context(cafile=self.ca) if self.ca else None

    def with_environment(self, *settings: str) -> list[str]:
        """Returns the start of a command that inherits no settings or proxies from the user."""
        return ["env", "--ignore-environment", f"PATH={os.environ['PATH']}", f"HOME={self.directory}", *settings]


class Quorate(ObjectStore):
    SYNC_CALLS = (r"sync\(\d+<.*/chunks/", r"sync\(\d+<.*\.log>")

    s3_endpoints = tuple(f"http://{host}:7490" for host in HOSTS)

    def create(self, program: str) -> dict[str, str]:
        """Starts the cluster, and returns the credentials of a client as environment variables."""
        self.program = program
        self.run(program, "cert", "ca")
        self.run(program, "cert", "admin", "admin")
        durability = "sync" if self.waits_for_fsync else "interval"
        shards = min(max(len(os.sched_getaffinity(0)) // (2 * len(HOSTS)), 1), 8)
        s3_tls = 'tls = "off"'
        if self.ca:
            s3_tls = f'tls = "files", certificate = "{self.ca}", key = "{self.ca.with_name("private.key")}"'
        for node, host in enumerate(HOSTS):
            self.run(program, "cert", "node", f"n{node}")
            config = QUORATE_CONFIG.format(node=node, host=host, durability=durability, shards=shards, s3_tls=s3_tls)
            (self.directory / f"n{node}.toml").write_text(config)
            self.start(node)
        members = [f"n{node}={host}:7400" for node, host in enumerate(HOSTS)]
        self.run(program, "cluster", "create", *members, "--wait=120s")
        self.wait_until_ready()
        files = 'certificate = "certs/admin.crt"\nkey = "certs/admin.key"\nca = "certs/ca.crt"\n'
        (self.directory / "admin.toml").write_text(f'nodes = ["{HOSTS[0]}:7400"]\n{files}')
        access = [program, "--profile=admin.toml", "access"]
        self.run(*access, "grant", "ycsb", "admin", "table:*", "bucket:*", "dynamodb:*")
        token = json.loads(self.run(*access, "token", "add", "ycsb", "--json"))
        key = json.loads(self.run(*access, "key", "add", "ycsb", "--json"))
        return {
            "QUORATE_TOKEN": token["token"],
            "AWS_ACCESS_KEY_ID": key["access_key"],
            "AWS_SECRET_ACCESS_KEY": key["secret_key"],
        }

    def explain_failures(self) -> str:
        return self.run(self.program, "--profile=admin.toml", "trace", "--failed")

    def command(self, node: int) -> Sequence[str | Path]:
        return [self.program, "server", f"--config=n{node}.toml"]

    def is_ready(self, host: str) -> bool:
        with contextlib.closing(http.client.HTTPConnection(host, 7480, timeout=10)) as connection:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200


class QuorateTls(Quorate):
    """Quorate with TLS for its S3 clients."""

    s3_endpoints = tuple(f"https://{host}:7490" for host in HOSTS)

    def create(self, program: str) -> dict[str, str]:
        self.create_certificate(HOSTS)
        return super().create(program)


class Minio(ObjectStore):
    """MinIO with one drive per node, which gives two data shards and one parity shard.

    In a container, MinIO refuses loopback addresses. It therefore needs a network namespace with another address.
    """

    USER = "benchmark"
    COPIES = 1.5
    ENCRYPTS_BETWEEN_NODES = False
    SYNC_CALLS = (r"fdatasync\(\d+<.*/part\.1>", r"openat\(.*/xl\.meta.*O_DSYNC")
    DRIVES_PER_NODE = 1

    def create(self) -> dict[str, str]:
        """Starts the cluster, and returns the credentials of a client as environment variables."""
        if self.run("ip", "route", "show", "default"):
            raise RuntimeError("cannot start MinIO where other hosts could reach it; use a network namespace")
        # MinIO tells the nodes of one machine apart by their ports.
        host = self.run("hostname", "--all-ip-addresses").split()[0]
        # One listener serves both the clients and the other nodes.
        if self.ENCRYPTS_BETWEEN_NODES:
            self.create_certificate([host])
        self.s3_endpoints = [f"{'https' if self.ca else 'http'}://{host}:{9100 + node}" for node in range(len(HOSTS))]
        self.secret = secrets.token_hex(16)
        for node in range(len(HOSTS)):
            self.start(node)
        self.wait_until_ready()
        return {"AWS_ACCESS_KEY_ID": self.USER, "AWS_SECRET_ACCESS_KEY": self.secret}

    def command(self, node: int) -> Sequence[str | Path]:
        drives = [
            f"{endpoint}{self.directory}/n{number}/{drive}"
            for number, endpoint in enumerate(self.s3_endpoints)
            for drive in range(self.DRIVES_PER_NODE)
        ]
        # The first setting lets the drives be on the root file system.
        settings = ["MINIO_CI_CD=on", f"MINIO_ROOT_USER={self.USER}", f"MINIO_ROOT_PASSWORD={self.secret}"]
        settings += ["MINIO_BROWSER=off", "MINIO_UPDATE=off", "MINIO_CALLHOME_ENABLE=off"]
        # MinIO allows parity on at most half of the drives.
        settings += [f"MINIO_STORAGE_CLASS_STANDARD=EC:{len(drives) // 2}"]
        address = self.s3_endpoints[node].partition("://")[2]
        server = ["minio", "server", "--certs-dir=s3-certs", f"--address={address}"]
        return [*self.with_environment(*settings), *server, *drives]

    def is_ready(self, host: str) -> bool:
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls_context())
        url = f"{self.s3_endpoints[HOSTS.index(host)]}/minio/health/cluster"
        with urllib.request.build_opener(*handlers).open(url, timeout=10):
            return True


class MinioTls(Minio):
    """MinIO with TLS and two drives per node, which gives three data shards and three parity shards."""

    COPIES = 2.0
    ENCRYPTS_BETWEEN_NODES = True
    DRIVES_PER_NODE = 2


class Garage(ObjectStore):
    """Garage, which always encrypts between its nodes, and has no TLS for clients."""

    SYNC_CALLS = (r"fsync\(\d+<.*/data/.*\.tmp", r"fdatasync\(\d+<.*/data\.mdb>")

    s3_endpoints = tuple(f"http://{host}:3900" for host in HOSTS)

    def create(self) -> dict[str, str]:
        """Starts the cluster, and returns the credentials of a client as environment variables."""
        secret = secrets.token_hex(32)
        for node, host in enumerate(HOSTS):
            config = GARAGE_CONFIG.format(node=node, host=host, secret=secret, fsync=json.dumps(self.waits_for_fsync))
            (self.directory / f"n{node}.toml").write_text(config)
            self.start(node)
        self.wait_until_ready()
        members = [self.run(*self.garage(node), "node", "id", "--quiet").strip() for node in range(len(HOSTS))]
        for node, member in enumerate(members):
            for other in members[:node]:
                self.run(*self.garage(node), "node", "connect", other)
            self.run(*self.garage(0), "layout", "assign", "--zone=local", "--capacity=1TB", member.partition("@")[0])
        self.run(*self.garage(0), "layout", "apply", "--version=1")
        deadline = time.monotonic() + START_SECONDS_MAX
        while not all(self.has_layout(node) for node in range(len(HOSTS))):
            if time.monotonic() > deadline:
                raise RuntimeError(f"the layout of Garage did not reach all nodes:\n{self.explain_failures()}")
            time.sleep(0.1)
        key_id = f"GK{secrets.token_hex(12)}"
        key_secret = secrets.token_hex(32)
        self.run(*self.garage(0), "key", "import", "--yes", key_id, key_secret)
        self.run(*self.garage(0), "key", "allow", "--create-bucket", key_id)
        return {"AWS_ACCESS_KEY_ID": key_id, "AWS_SECRET_ACCESS_KEY": key_secret}

    def garage(self, node: int) -> list[str]:
        # By default, Garage logs every request.
        return [*self.with_environment("RUST_LOG=warn"), "garage", f"--config=n{node}.toml"]

    def has_layout(self, node: int) -> bool:
        health = json.loads(self.run(*self.garage(node), "json-api", "GetClusterHealth"))
        return bool(health["storageNodesUp"] == len(HOSTS))

    def command(self, node: int) -> Sequence[str | Path]:
        return [*self.garage(node), "server"]

    def is_ready(self, host: str) -> bool:
        for port in (3900, 3901):
            socket.create_connection((host, port), timeout=10).close()
        return True


class Cassandra(Cluster):
    def create(self, jars: Path) -> None:
        self.jars = jars
        key = ["-keyalg", "EC", "-dname", "CN=cassandra", "-keystore", "node.p12", "-storepass", "benchmark"]
        self.run("keytool", "-genkeypair", *key)
        (self.directory / "logback.xml").write_text(LOGBACK_CONFIG)
        for node in range(len(HOSTS)):
            # JSON is valid YAML.
            (self.directory / f"n{node}.yaml").write_text(json.dumps(self.config(node)))
            self.start(node)
        self.wait_until_ready()
        # Only root may shorten the warm-up like this. Its end is measured in any case.
        with contextlib.suppress(PermissionError):
            for thread in self.compiler_threads():
                os.setpriority(os.PRIO_PROCESS, int(thread.name), -20)

    def config(self, node: int) -> dict[str, object]:
        encryption = {"internode_encryption": "all", "require_client_auth": True, "store_type": "PKCS12"}
        for store in ("keystore", "truststore"):
            encryption |= {store: "node.p12", f"{store}_password": "benchmark"}
        periodic = {"commitlog_sync": "periodic", "commitlog_sync_period": "10s"}
        seeds = [{"seeds": ",".join(HOSTS)}]
        return {
            "listen_address": HOSTS[node],
            "rpc_address": HOSTS[node],
            "seed_provider": [{"class_name": "org.apache.cassandra.locator.SimpleSeedProvider", "parameters": seeds}],
            "endpoint_snitch": "SimpleSnitch",
            "partitioner": "Murmur3Partitioner",
            "num_tokens": 1,
            "initial_token": str(2**64 * node // len(HOSTS) - 2**63 + 1),
            "server_encryption_options": encryption,
            "internode_compression": "none",
            # A cold JVM would fail every request of a round with the defaults.
            **{f"{name}_timeout": "30s" for name in ("read_request", "write_request", "cas_contention")},
            **({"commitlog_sync": "batch"} if self.waits_for_fsync else periodic),
            # The faster implementations of Cassandra 5, which are off by default for the sake of upgrades.
            "storage_compatibility_mode": "NONE",
            "commitlog_disk_access_mode": "auto",
            "memtable": {"configurations": {"default": {"class_name": "TrieMemtable"}}},
            "memtable_allocation_type": "offheap_objects",
            "sstable": {"selected_format": "bti"},
            "paxos_variant": "v2",
        }

    def command(self, node: int) -> Sequence[str | Path]:
        properties = {
            "cassandra-foreground": "yes",
            "cassandra.config": (self.directory / f"n{node}.yaml").as_uri(),
            "cassandra.storagedir": self.directory / f"n{node}",
            "cassandra.ring_delay_ms": 5000,
            "io.netty.tryReflectionSetAccessible": "true",
            "java.net.preferIPv4Stack": "true",
            "logback.configurationFile": "logback.xml",
        }
        return [
            # Cassandra 5.0 runs on no later Java.
            next(Path("/usr/lib/jvm").glob("java-17-openjdk-*/bin/java")),
            # This collector takes the least CPU time, which is the main figure.
            *("-XX:+UseParallelGC", "-Xms3g", "-Xmx3g", "-XX:-RestrictContended"),
            # A compiler thread that exits would take its share of the CPU time with it.
            "-XX:-UseDynamicNumberOfCompilerThreads",
            f"-javaagent:{next(self.jars.glob('jamm-*'))}",
            *(f"--add-opens=java.base/{name}=ALL-UNNAMED" for name in OPEN_PACKAGES),
            *(f"-D{name}={value}" for name, value in properties.items()),
            *("-cp", f"{self.jars}/*", "org.apache.cassandra.service.CassandraDaemon"),
        ]

    def is_ready(self, host: str) -> bool:
        socket.create_connection((host, 9042), timeout=10).close()
        return True
