# Functions for the scripts in this directory. Each runs a command beside a real Kubernetes, Consul, Docker or systemd, in new
# namespaces without a route out, and in children of the caller's cgroups. None pulls an image or changes a setting of
# the machine.
#
# A mount namespace keeps the machine's mounts alive, so the power-cut tests hang while one of these scripts runs.
#
# They need root, cgroup v1, apt-get and micromamba, and keep their downloads in BBQ_TOOLS.

cache=${BBQ_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/bbq-tools}/machines
controllers="cpu cpuacct cpuset memory devices freezer blkio pids"

fail() {
    echo "$0: $*" >&2
    exit 1
}

# Repeats a command for up to five minutes, and shows its output if it never succeeds.
retry() {
    for _ in $(seq 300); do
        # In a trap, a bare `return` would give the status with which the script is exiting.
        "$@" &>/dev/null && return 0
        sleep 1
    done
    "$@"
}

# cached NAME COMMAND... creates $cache/NAME, unless it exists. The command gets the path as its last argument.
cached() {
    local path=$cache/$1
    shift
    mkdir -p "$cache"
    (
        flock 9
        [ ! -e "$path.done" ] || exit 0
        rm -rf "$path"
        "$@" "$path" >"$path.log" 2>&1 || fail "cannot create $path: $(tail -n 20 "$path.log")"
        touch "$path.done"
    ) 9>"$path.lock"
}

# conda_packages PACKAGE... PATH
conda_packages() {
    micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "${@: -1}" "${@:1:$#-1}"
}

# base_system PATH creates a minimal Debian in PATH/root, and an image's layer of it in PATH/layer.tar.
base_system() {
    command -v debootstrap || { apt-get update -q && apt-get install -qy debootstrap; } || return
    mkdir "$1"
    debootstrap --variant=minbase bookworm "$1/root" || return
    tar -C "$1/root" --exclude=./usr/share/{doc,man,locale} --exclude=./var/{cache,lib/apt} --exclude='./dev/*' \
        -cf "$1/layer.tar" .
}

# debian_packages PACKAGE... PATH creates a Debian with those packages. Run `cached base base_system` first.
debian_packages() {
    local root=${*: -1}
    cp -a "$cache/base/root" "$root" && cp /etc/hosts "$root/etc/" || return
    unshare --mount --pid --fork --mount-proc="$root/proc" chroot "$root" \
        sh -c 'apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "$@"' \
        sh "${@:1:$#-1}"
}

own_cgroup() { echo "/sys/fs/cgroup/$1$(grep ":$1:" /proc/self/cgroup | cut -d : -f 3)"; }

# Creates the cgroups for `join_cgroups`. The caller runs `remove_cgroups` at its end.
create_cgroups() {
    grep -q :memory: /proc/self/cgroup || fail "this needs cgroup v1"
    export CHILD_CGROUP=bbq-test-$$
    local controller file
    for controller in $controllers; do mkdir "$(own_cgroup "$controller")/$CHILD_CGROUP"; done
    for file in cpuset.cpus cpuset.mems; do
        cat "$(own_cgroup cpuset)/$file" >"$(own_cgroup cpuset)/$CHILD_CGROUP/$file"
    done
}

remove_cgroups() {
    local controller
    for controller in $controllers; do
        retry find "$(own_cgroup "$controller")/$CHILD_CGROUP" -depth -type d -exec rmdir {} +
    done
}

# Moves the calling shell.
join_cgroups() {
    local controller directory
    for controller in $controllers; do
        directory=$(own_cgroup "$controller")/$CHILD_CGROUP
        echo $BASHPID >"$directory/cgroup.procs"
    done
}

# enter_root ROOT makes ROOT the root, for a container runtime. The current directory becomes /srv, and its lib/ and
# log/ hold what the runtime writes. Call it under `unshare --mount --pid --uts --ipc --cgroup --fork`.
enter_root() {
    local controller setting file
    mkdir -p lib log
    mount --bind "$1" "$1"
    mount --bind . "$1/srv"
    cd "$1"
    mount --bind srv/lib var/lib
    mount --bind srv/log var/log
    mount -t proc proc proc
    mount -t sysfs -o ro sys sys
    mount -t tmpfs run run
    mount -t tmpfs cgroup sys/fs/cgroup
    for controller in $controllers; do
        mkdir "sys/fs/cgroup/$controller"
        mount -t cgroup -o "$controller" cgroup "sys/fs/cgroup/$controller"
    done
    # The kubelet would change the machine's kernel settings. It gets them read-only, and files with what it wants.
    mount --bind proc/sys/net proc/sys/net
    mount --rbind proc/sys proc/sys
    mount -o remount,bind,ro proc/sys
    for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
        file=$(mktemp -p run)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "proc/sys/${setting%=*}"
    done
    ln -sf null dev/kmsg
    pivot_root . mnt
    cd /srv
    PATH=/usr/local/bin:/usr/sbin:/usr/bin
    umount -l /mnt
    mount --make-rshared /
}
