#!/usr/bin/env bash
# Boots five containers on one network and runs commands on them and on an admin host. Used by production.rs.
#
# Usage: containers.sh DIRECTORY PROGRAM PACKAGE COMMANDS CHECKS
#
#   n1 .. n5   In-memory overlays of this machine at 10.0.0.1 to 10.0.0.5, each with its own systemd, PID namespace and
#              network namespace. n4 and n5 are spares for cluster changes.
#   admin      This machine at 10.0.0.100, with the working directory DIRECTORY/admin.
#   app        A network namespace at 10.0.0.9, with the working directory DIRECTORY/app.
#
# Each line of the file COMMANDS has a target (admin, app, each or a machine), a tab and a command. `each` means n1, n2
# and n3. The script CHECKS runs afterward, and may call `on MACHINE COMMAND` and `run_all COMMANDS`. `scp` is replaced
# by a direct copy into the container; all other commands are real.
#
# Run as root inside `unshare --mount --net --pid --fork --kill-child`. All state disappears with those namespaces,
# except for the cgroups, which the script removes.
set -euo pipefail

dir=$1 program=$2 package=$3 commands=$4 checks=$5
machines=(n1 n2 n3)
all=(n1 n2 n3 n4 n5)
address=10.0.0
# The directory name is unique to this run, so it also makes the cgroup names unique.
cgroup=quorate-test-$(basename "$dir")

log() { printf '%s\n' "$*"; }
die() { log "containers.sh: $*" >&2; exit 1; }

# Lists the cgroup hierarchies. Each machine needs its own cgroup in each, or it would adopt the others' services.
groups() { findmnt --noheadings --list --output TARGET --types cgroup,cgroup2; }
# Removes this run's cgroups. Retries, because a cgroup stays busy briefly after its processes are killed.
remove_groups() {
    local root deadline=$((SECONDS + 5))
    for root in $(groups); do
        until find "$root" -depth -type d -path "$root/$cgroup-*" -exec rmdir {} + 2>/dev/null || ((SECONDS > deadline)); do
            sleep 0.1
        done
    done
}

declare -A leader supervisor
cleanup() {
    local code=$?
    if ((code != 0)); then
        for machine in "${all[@]}"; do
            log "--- journal of $machine"
            on "$machine" journalctl --no-pager --quiet --lines 60 --unit 'quorate*' 2>&1 ||
                tail -20 "$dir/$machine.console"
        done
    fi
    local pids=("${leader[@]}" "${supervisor[@]}")
    ((${#pids[@]} == 0)) || kill -KILL "${pids[@]}" 2>/dev/null || true
    { wait; } 2>/dev/null
    remove_groups
    exit "$code"
}
trap cleanup EXIT

on() {
    local machine=$1
    shift
    # The command must not consume the caller's standard input.
    nsenter --target "${leader[$machine]}" --mount --uts --ipc --net --pid --root --wd -- \
        env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root DEBIAN_FRONTEND=noninteractive TERM=dumb \
        bash -c 'cd /root && eval "$1"' bash "$*" </dev/null
}

network() {
    mount -t tmpfs tmpfs /run
    ip link set lo up
    ip link add br0 type bridge
    ip addr add "$address.100/24" dev br0
    ip link set br0 up
    for n in 1 2 3 4 5 9; do
        ip netns add "n$n"
        ip link add "to-n$n" type veth peer name eth0 netns "n$n"
        ip link set "to-n$n" master br0 up
        ip -n "n$n" addr add "$address.$n/24" dev eth0
        ip -n "n$n" link set eth0 up
        ip -n "n$n" link set lo up
    done
}

# Lets the services load a prebuilt RocksDB, which is usually in a home directory: share_rocksdb ROOT
share_rocksdb() {
    local path unit
    path=$(ldd "$program" | sed -n 's,^\s*\(/.*\)/librocksdb.*,\1,p')
    [[ -n $path ]] || return 0
    for unit in "$1"/etc/systemd/system/quorate{,@,-backup}.service.d; do
        mkdir -p "$unit"
        printf '[Service]\nProtectHome=tmpfs\nBindReadOnlyPaths=%s\n' "$path" >"$unit/rocksdb.conf"
    done
    while [[ -n $path ]]; do
        mkdir -p "$1$path"
        chmod o+x "$1$path"
        path=${path%/*}
    done
}

boot() {
    local machine=$1 root
    mkdir -p "$dir/$machine"
    mount -t tmpfs tmpfs "$dir/$machine"
    mkdir "$dir/$machine/upper" "$dir/$machine/work" "$dir/$machine/root"
    mount -t overlay overlay "$dir/$machine/root" \
        -o "lowerdir=/,upperdir=$dir/$machine/upper,workdir=$dir/$machine/work"
    tr -d - </proc/sys/kernel/random/uuid >"$dir/$machine/root/etc/machine-id"
    echo "$machine" >"$dir/$machine/root/etc/hostname"
    share_rocksdb "$dir/$machine/root"
    # The machines share the host's memory, which would otherwise decide the number of partitions.
    printf '[Service]\nEnvironment="QUORATE_STORAGE_MEMORY=3 GiB"\n' |
        install -D -m 0644 /dev/stdin "$dir/$machine/root/etc/systemd/system/quorate.service.d/memory.conf"
    (
        for root in $(groups); do
            mkdir -p "$root/$cgroup-$machine"
            # A cpuset needs CPUs and memory nodes before it accepts a process.
            for file in cpuset.cpus cpuset.mems; do
                [[ ! -e "$root/$file" ]] || cat "$root/$file" >"$root/$cgroup-$machine/$file"
            done
            echo "$BASHPID" >"$root/$cgroup-$machine/cgroup.procs"
        done
        exec systemd-nspawn --quiet --register=no --keep-unit --boot --console=read-only --link-journal=no \
            --machine="$machine" --directory="$dir/$machine/root" --network-namespace-path="/run/netns/$machine" \
            --resolv-conf=off --timezone=off systemd.unit=basic.target
    ) <"/dev/null" >"$dir/$machine.console" 2>&1 &
    supervisor[$machine]=$!
}

# Retries a command until it succeeds, for up to 60 seconds.
until_succeeds() {
    local what=$1 deadline=$((SECONDS + 60))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || die "timed out after 60 s: $what"
        sleep 0.1
    done
}

is_up() {
    leader[$1]=$(pgrep --parent "${supervisor[$1]}" | head -1)
    [[ -n "${leader[$1]}" ]] && on "$1" systemctl is-active basic.target
}

run() {
    local target=$1 command=$2
    case $target in
    admin)
        log "admin\$ $command"
        (cd "$dir/admin" && PATH="$dir/bin:$PATH" bash -c "$command") </dev/null
        ;;
    app)
        log "app\$ $command"
        (cd "$dir/app" && nsenter --net=/run/netns/n9 env -i PATH="$dir/bin:/usr/bin:/bin" HOME="$dir/app" \
            PIP_NO_INDEX=1 bash -c "$command") </dev/null
        ;;
    each)
        for machine in "${machines[@]}"; do
            run "$machine" "$command"
        done
        ;;
    *)
        log "$target# $command"
        on "$target" "$command"
        ;;
    esac
}

run_all() {
    local target command
    while IFS=$'\t' read -r -u 3 target command; do
        run "$target" "$command"
    done 3<"$1"
}

mkdir -p "$dir/admin" "$dir/app" "$dir/bin"
ln -s "$program" "$dir/bin/quorate"
cp "$package" "$dir/admin/"
cat >"$dir/bin/scp" <<SCP
#!/usr/bin/env bash
# scp FILE.. root@10.0.0.N:DIRECTORY copies into the file system of machine nN, and 10.0.0.9: is the application.
set -euo pipefail
target=\${!#}
[[ "\$target" != $address.9: ]] || exec cp "\${@:1:\$#-1}" "$dir/app/"
[[ "\$target" =~ ^root@$address\.([1-5]):(.*)\$ ]] || { echo "scp: no machine for \$target" >&2; exit 1; }
into=\${BASH_REMATCH[2]}
[[ "\$into" == /* ]] || into=/root/\$into
cp "\${@:1:\$#-1}" "$dir/n\${BASH_REMATCH[1]}/root\$into/"
SCP
chmod +x "$dir/bin/scp"

network
for machine in "${all[@]}"; do boot "$machine"; done
for machine in "${all[@]}"; do until_succeeds "$machine boots" is_up "$machine"; done
# Otherwise each run of apt spends seconds on indexing this machine's package lists and man pages.
for machine in "${all[@]}"; do on "$machine" 'rm -f /var/lib/apt/lists/*_* /var/lib/man-db/auto-update'; done
run_all "$commands"
log "--- checks"
source "$checks"
log "--- done"
