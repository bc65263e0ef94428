#!/usr/bin/env bash
# Builds the release artifacts in the working directory, and installs and runs each of them in a clean container.
# Usage: release_artifacts.sh PROGRAM VERSION BASE_PORT
set -euxo pipefail

program=$1 version=$2 port=$3
deploy=$(dirname "$0")/../../deploy
name=quorate-$version-linux-$(uname -m)
expected=$("$program" --version)

# Keep the images out of the user's storage.
export ENGINE=buildah BUILDAH_ISOLATION=chroot CONTAINERS_STORAGE_CONF=$PWD/storage.conf
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/graph"\nrunroot = "%s/run"\n' "$PWD" "$PWD" >storage.conf
# Without root, the files of a container belong to other users.
trap 'buildah rm --all && buildah rmi --all --force' EXIT

"$deploy/release" "$program" dist
[[ $("$deploy/release" "$program" dist 2>&1) == *"already exists"* ]]
(cd dist && sha256sum --check --strict SHA256SUMS)
[[ $(wc -l <dist/SHA256SUMS) == 5 && $(ls dist | wc -l) == 6 ]]

[[ $(dpkg-deb --field dist/*.deb Version) == "$version-1" ]]
dpkg-deb --extract dist/*.deb package
tar -xf "dist/$name.tar.gz"
for prefix in package/usr "$name"; do
    [[ $("$prefix/bin/quorate" --version) == "$expected" ]]
    [[ $(readelf --sections "$prefix/bin/quorate") != *.debug_line* ]]
    grep -q "^## $version " "$prefix/share/doc/quorate"/CHANGELOG.md
    grep -q '^----- librocksdb-sys.*/LICENSE.leveldb' "$prefix/share/doc/quorate/THIRD-PARTY-LICENSES"
done
grep -q '^ExecStart=/usr/local/bin/quorate ' "$name/lib/systemd/system/quorate.service"

# The bill of materials is reproducible, and agrees with the license texts and with the source paths in the binary.
released=$(date --utc --date "$(sed -n "s/^## $version - //p" "$name/share/doc/quorate"/CHANGELOG.md)" +%s)
SOURCE_DATE_EPOCH=$released "$deploy/sbom" "$(rustc --print host-tuple)" | cmp - "dist/$name.cdx.json"
python3 - "dist/$name.cdx.json" "$name" "$version" <<'PYTHON'
import json, re, sys
from pathlib import Path

bom = json.loads(Path(sys.argv[1]).read_text())
prefix = Path(sys.argv[2])
assert bom["metadata"]["component"]["bom-ref"] == f"quorate@{sys.argv[3]}"
crates = {f"{it['name']}-{it['version']}": it for it in bom["components"] if "pkg:cargo/" in it.get("purl", "")}
assert all(re.fullmatch("[0-9a-f]{64}", it["hashes"][0]["content"]) for it in crates.values())
licenses = (prefix / "share/doc/quorate/THIRD-PARTY-LICENSES").read_text(errors="replace")
assert set(re.findall(r"^===== (\S+) \(", licenses, re.MULTILINE)) == set(crates)
binary = (prefix / "bin/quorate").read_bytes()
linked = {crate.decode() for crate in re.findall(rb"/registry/src/[\w.-]+/([\w.+-]+)/src/", binary)}
assert linked and linked <= set(crates), linked - set(crates)
names = {it["name"] for it in bom["components"]}
assert {"aws-lc", "rocksdb", "lz4", "zstd", "mimalloc", "libstdc++", "rust-std", "quorate-server"} <= names
assert not {"bindgen", "proptest", "serde_derive", "quorate-sim"} & names
PYTHON

# The image has no shell, but this command starts a cluster, uses it and ends.
buildah rmi "localhost/quorate:$version"
buildah pull --quiet "docker-archive:dist/$name-image.tar"
container=$(buildah from --pull-never "localhost/quorate:$version")
[[ $(buildah run "$container" quorate --version) == "$expected" ]]
buildah run "$container" quorate bench run --local --verify --keys 10 --warmup 0s --duration 1s

# The other artifacts are installed on a Debian system that has only apt, so a missing dependency shows.
mmdebstrap --quiet --variant=apt --skip=output/dev "$(. /etc/os-release && echo "$VERSION_CODENAME")" debian.tar

# Installs the program in a new container, starts a cluster and runs a client: on_debian INSTALL CLIENT
on_debian() {
    container=$(buildah from scratch)
    buildah add --quiet "$container" debian.tar /
    buildah copy --quiet "$container" dist /root
    buildah run "$container" env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive \
        bash -euxc "
            cd /root
            $1
            quorate dev --base-port $port </dev/null &
            trap 'kill \$!; wait' EXIT
            timeout 120 sh -c 'until quorate put greeting hello; do sleep 0.2; done'
            $2"
}

on_debian "tar -xf $name.tar.gz -C /usr/local --strip-components 1" 'quorate get greeting | grep -x hello'

on_debian 'apt-get update -qq
    apt-get install -qq --no-install-recommends ./quorate_*.deb
    id quorate' 'quorate get greeting | grep -x hello'

# Debian's Python is too old for the wheel, which therefore runs outside of a container.
python3 -m venv .venv
.venv/bin/pip install --no-index dist/quorate-*.whl
(
    PATH=$PWD/package/usr/bin:$PATH
    quorate dev --base-port "$port" </dev/null &
    trap 'kill $!; wait' EXIT
    timeout 120 sh -c 'until quorate put greeting hello; do sleep 0.2; done'
    .venv/bin/python -c 'import quorate
print(quorate.Client.from_profile(".quorate/client.toml").table("default").get("greeting").value)' | grep hello
)
