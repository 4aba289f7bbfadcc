#!/usr/bin/env bash
# Functions that make one machine several hosts. Source this in new user, mount, network and process namespaces,
# with the working folder as the current one.
set -euo pipefail
PATH=$PATH:/usr/sbin
export no_proxy='*'
hosts=0

mount -t tmpfs run /run
ip link add lan up type bridge
echo '127.0.0.1 localhost' >hosts
mount --bind hosts /etc/hosts

# add_host NAME: it has the name NAME.example, and the folder NAME.
add_host() {
    hosts=$((hosts + 1))
    mkdir "$1"
    ip netns add "$1"
    ip link add "$1" up master lan type veth peer name eth0 netns "$1"
    ip -n "$1" address add "10.0.0.$hosts/24" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" link set lo up
    echo "10.0.0.$hosts $1.example" >>hosts
}

# start HOST COMMAND: in the background.
start() {
    (cd "$1" && exec ip netns exec "$1" bash -c "$2") >>"$1.log" 2>&1 &
}

# run HOST STATUS COMMAND: repeats it until it exits with that status. Typing would leave the daemons that time.
run() {
    local end=$((SECONDS + 60)) status
    while true; do
        status=0
        (cd "$1" && ip netns exec "$1" bash -c "$3") || status=$?
        [ "$status" -ne "$2" ] || return 0
        if [ "$SECONDS" -ge "$end" ]; then
            echo "$1: \`$3\` exits with $status"
            tail -n 20 ./*.log
            return 1
        fi
        sleep 1
    done
}

# interrupt HOST: presses Ctrl-C in the terminal of its daemon.
interrupt() {
    local pid
    for pid in $(ip netns pids "$1"); do
        [ "$(cat "/proc/$pid/comm")" = quorate ] || continue
        kill -INT "$pid"
        wait "$pid"
    done
}

switch_off() {
    ip link set "$1" down
    ip netns pids "$1" | xargs kill -KILL
}
