#!/usr/bin/env bash
# Runs `peers remote` against a Redis server in another network namespace.
#
# usage: remote.sh near|far ROUNDS
#
# `near` joins the two namespaces with a veth pair. `far` passes each packet through two processes, which needs Debian's
# vde-switch and vde-wirefilter. A TCP proxy would not do: it acknowledges data early, which hides Nagle's algorithm.
#
# Needs Linux with user namespaces, and iproute2. The namespaces and their processes end with this script.
set -euo pipefail
if [[ $# != 2 || ! $1 =~ ^(near|far)$ ]]; then
    echo "usage: $0 near|far ROUNDS" >&2
    exit 2
fi
distance=$1 rounds=$2 folder=$(dirname "$0")

if [ -z "${PEERS_IN_NAMESPACE-}" ]; then
    cargo build --release --manifest-path "$folder/Cargo.toml" --target-dir "$folder/target"
    PEERS_IN_NAMESPACE=1 exec unshare --map-root-user --net --mount --pid --kill-child "$0" "$@"
fi

wait_until() {
    for _ in $(seq 100); do
        "$@" &>/dev/null && return
        sleep 0.1
    done
    "$@"
}

# `ip netns` keeps its names in /run.
mount -t tmpfs tmpfs /run
ip netns add server
if [ "$distance" = near ]; then
    ip link add client type veth peer name server
else
    sleep infinity | vde_switch --hub --tap client --sock /run/hub >/dev/null &
    wait_until test -e /run/hub/ctl
    sleep infinity | wirefilter -v /run/hub:tap://server >/dev/null &
    wait_until ip link show server
fi
ip link set server netns server
ip address add 192.0.2.1/24 dev client
ip link set client up
ip -netns server address add 192.0.2.2/24 dev server
ip -netns server link set server up

ip netns exec server "${DISTLOCK_TEST_SERVER:-redis-server}" --protected-mode no --save "" --dir /run >/dev/null &
wait_until redis-cli -h 192.0.2.2 ping
"$folder/target/release/peers" remote redis://192.0.2.2/ "$rounds"
