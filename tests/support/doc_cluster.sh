# Simulates the machines of docs/operations/deploy.md, so that the operations pages run with their literal addresses and
# paths. A page sources this file in a hidden `run` step, inside the namespaces that doc_pages.py creates.
#
# Node N has the address 10.0.0.(N+1). Node 0 is "this machine", with /etc/quorate and /var/lib/quorate. Every other
# node has the directory machine-N. To control it, set `node`, as in `node=2 systemctl stop quorate`.

if ! grep -q ' 1$' /proc/self/uid_map; then
    echo "doc_cluster.sh replaces /etc and /var/lib, so it must run in a private namespace" >&2
    return 1
fi
ip address add 10.0.0.254/24 dev lo || return
mkdir .etc && { cp -a /etc/. .etc 2>/dev/null; rm -rf .etc/quorate; } && mkdir .etc/quorate || return
mount --bind .etc /etc && mount -t tmpfs tmpfs /var/lib && mkdir /var/lib/quorate-backups || return

sudo() {
    if [[ $1 == -u ]]; then shift 2; fi
    "$@"
}

# The namespace has only one user, so files cannot change their owner.
chown() { :; }
install() { command install $(sed 's/-o [a-z]* //' <<<"$*"); }

config_directory() {
    if (($1 == 0)); then echo /etc/quorate; else mkdir -p "machine-$1" && echo "machine-$1"; fi
}

# Supports start, enable, stop and restart. The machines share one network stack, so no node may listen on 0.0.0.0.
systemctl() {
    [[ ${!#} == quorate ]] || return 0
    local id=${node:-0}
    local host=10.0.0.$((id + 1)) data=/var/lib/quorate
    ((id == 0)) || data=$PWD/machine-$id/data
    if [[ $1 == stop || $1 == restart ]]; then
        kill "${node_pids[id]}" && wait "${node_pids[id]}"
    fi
    if [[ $1 != stop ]]; then
        quorate node --config "$(config_directory "$id")/node.toml" --node "$id" --data "$data" \
            --listen-admin "$host:4181" --listen-etcd "$host:2379" --listen-zookeeper "$host:2181" \
            --listen-peer "$host:3181" --listen-consul "$host:8500" --listen-dns "127.0.0.$((id + 1)):8600" \
            2>>"node-$id.log" &
        node_pids[id]=$!
    fi
}

# The machines have Quorate already, so install.sh does not open the wheel.
create_empty_wheel() { mkdir dist && touch "dist/quorate_cluster-$(quorate --version | sed 's/.* //')-py3-none-any.whl"; }

# Supports `scp -r DIRECTORY HOST:`.
scp() { mkdir -p "home-${3%:}" && cp -r "$2" "home-${3%:}"; }

# Supports `ssh -t HOST sudo SCRIPT ARGUMENT...` for install.sh. If that starts the unit, the node starts afterwards,
# with the variables that the unit would have read.
ssh() {
    local id=$((${2##*.} - 1)) home=$PWD/home-$2
    rm -f "$home/started"
    HOME=$home unshare --mount bash -ec "$(declare -f install)"'
        mount --bind "$0" /etc/quorate
        for directory in /opt /run /usr/local/bin; do mount -t tmpfs tmpfs $directory; done
        install -D /bin/true /opt/quorate/bin/quorate
        useradd() { :; }
        systemctl() {
            [[ $1 != restart ]] || cp "$(sed -n s/^EnvironmentFile=-//p /etc/systemd/system/quorate.service)" ~/started
        }
        export -f install useradd systemctl
        cd && bash "$@"' "$(config_directory $id)" "${@:4}" || return
    if [[ -e $home/started ]]; then eval "$(<"$home/started") node=$id systemctl start quorate"; fi
}

# Repeat a command until it succeeds, for up to RETRY_TIMEOUT_S, which doc_pages.py sets.
retry() {
    local deadline=$((SECONDS + RETRY_TIMEOUT_S))
    until "$@" >.retry 2>&1; do
        ((SECONDS < deadline)) || { cat .retry node-*.log; return 1; }
        sleep 0.5
    done
}

count_reloads() { grep -c 'reloaded the certificates of listen.admin' "node-$1.log" || :; }
has_reloaded() { (($(count_reloads "$1") > $2)); }

# Make every node reload its TLS files, and wait until it has accepted them.
reload_nodes() {
    local id count
    for id in "${!node_pids[@]}"; do
        count=$(count_reloads "$id")
        kill -HUP "${node_pids[id]}" && retry has_reloaded "$id" "$count" || return
    done
}

wait_until_ready() {
    local id
    for id; do
        retry curl -fsS --insecure "https://10.0.0.$((id + 1)):4181/readyz" || return
    done
}

# Install the certificates of node $1 from directory $2.
install_certificates() {
    local source=${2:-quorate-certs} target
    target=$(config_directory "$1")
    cp "$source/node-$1.pem" "$target/node.pem" && cp -p "$source/node-$1.key" "$target/node.key" &&
        { [[ -e $target/ca.pem ]] || cp "$source"/{ca,crl}.pem "$target"; }
}

# Start node $1 with the configuration that a command printed to file $2.
start_printed_node() {
    quorate certs node "$1" "10.0.0.$(($1 + 1))" && install_certificates "$1" || return
    # The printed paths are those of node 0, which exist on every real machine.
    sed -n '/^  cluster = /,/^$/p' "$2" | sed 's|/etc/quorate/||' >"$(config_directory "$1")/node.toml"
    node=$1 systemctl start quorate
}

# Give the three nodes their certificates and the documented configuration, and act as the operator.
configure_cluster() {
    local id
    quorate certs cluster production 10.0.0.{1,2,3} --operator ann --client shop || return
    for id in 0 1 2; do
        cp -p "quorate-certs/hosts/10.0.0.$((id + 1))"/{node.*,ca.pem,crl.pem} "$(config_directory $id)" || return
    done
    source quorate-certs/credentials/operator-ann/env.sh
}

start_cluster() {
    local id
    configure_cluster || return
    for id in 0 1 2; do QUORATE_JOIN=false node=$id systemctl start quorate; done
    wait_until_ready 0 1 2 && quorate auth enable shop --url 10.0.0.1:2379
}
