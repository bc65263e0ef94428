#!/usr/bin/env bash
# Builds the release artifacts in the working directory, and uses each of them.
# Usage: release_artifacts.sh PROGRAM VERSION
set -euxo pipefail

program=$1 version=$2
release=$(dirname "$0")/../../deploy/release
name=quorate-$version-linux-$(uname -m)
expected=$("$program" --version)

# Keep the images out of the user's storage.
export ENGINE=buildah CONTAINERS_STORAGE_CONF=$PWD/storage.conf
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/graph"\nrunroot = "%s/run"\n' "$PWD" "$PWD" >storage.conf

"$release" "$program" dist
[[ $("$release" "$program" dist 2>&1) == *"already exists"* ]]
(cd dist && sha256sum --check --strict SHA256SUMS)
[[ $(wc -l <dist/SHA256SUMS) == 4 && $(ls dist | wc -l) == 5 ]]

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

buildah rmi "localhost/quorate:$version"
buildah pull --quiet "docker-archive:dist/$name-image.tar"
container=$(buildah from --pull-never "localhost/quorate:$version")
[[ $(buildah run --isolation chroot "$container" quorate --version) == "$expected" ]]
buildah rm "$container"
buildah rmi "localhost/quorate:$version"

python-client -m pip install --quiet --no-deps --no-index --target site dist/*.whl
[[ -f site/quorate/py.typed && -d site/quorate-$version.dist-info ]]
[[ $(PYTHONPATH=$PWD/site python-client -c 'import quorate; print(quorate.__file__)') == "$PWD"/site/* ]]
