#!/bin/sh
# Records the flame graphs of this directory: one server for each case, loaded by `haypile bench`.
#
#     flamegraphs/record.sh PATH-OF-HAYPILE [CASE ...]
#
# The case kvrocks-LOAD is a load of `bench-harness/run.py beside-kvrocks`, such as kvrocks-board-zadd. The first of these
# fills a server, which takes minutes. FILLED_DIR names a directory that keeps the data, as that scenario's --dir does, and
# SCALE is its --scale.
#
# Needs perf (Debian: linux-perf) and inferno (cargo install inferno). Writes CASE.svg, and CASE.txt with what was run.
set -eu
haypile=${1:?usage: record.sh PATH-OF-HAYPILE [CASE ...]}
shift
here=$(cd "$(dirname "$0")" && pwd)
[ $# -gt 0 ] || set -- get-1 get-16 set-16 hop-get-16 kvrocks-get kvrocks-wide-hmget-10 kvrocks-set kvrocks-board-zadd
for program in "$haypile" perf inferno-collapse-perf inferno-flamegraph python3 redis-cli; do
    command -v "$program" >/dev/null || { echo "there is no program $program" >&2; exit 2; }
done
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
work=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || kill "$pid"; wait; rm -rf "$work"' EXIT
trap 'exit 1' INT TERM

# Makes the graph of $case from $work/perf, and its text from the lines given.
draw() {
    perf script --no-inline -i "$work/perf" 2>/dev/null | inferno-collapse-perf 2>/dev/null |
        inferno-flamegraph --title "$case" >"$work/svg"
    mv "$work/svg" "$here/$case.svg"
    {
        echo "commit $(git -C "$here" rev-parse --short=8 HEAD)"
        printf '%s\n' "$@"
        echo "record: perf record -F 299 --call-graph dwarf,16384, 4 s; flamegraphs/record.sh"
        echo "machine: $(nproc) CPUs, Linux $(uname -r)"
    } >"$here/$case.txt"
    rm -rf "$work/data" "$work/perf"
}

# shellcheck disable=SC2086 # $server and $load are lists of words
for case in "$@"; do
    server="--cores 1 --shards 1"
    keys=100000
    size=128
    case $case in
        get-1) load="-t get" ;;
        get-16) load="-t get -P 16" ;;
        set-1) load="-t set" ;;
        set-16) load="-t set -P 16" ;;
        hop-get-16) load="-t get -P 16" server="--cores 2 --shards 2 --move-connections off" ;;
        hop-set-16) load="-t set -P 16" server="--cores 2 --shards 2 --move-connections off" ;;
        # Ten times the budget, so that nearly every key is read from a file.
        cold-get-1) load="-t get" server="$server --memory-budget 64MiB" keys=640000 size=1024 ;;
        always-set-1) load="-t set" server="$server --appendfsync always" ;;
        kvrocks-*)
            commands=$("$here/../bench-harness/run.py" beside-kvrocks --haypile "$haypile" --scale "${SCALE:-1}" \
                --dir "${FILLED_DIR:-$work/filled}" --seconds 4 --perf "$work/perf" "${case#kvrocks-}")
            draw "$commands"
            continue
            ;;
        *) echo "no case $case" >&2; exit 2 ;;
    esac
    load="$load -r $keys -d $size --random-values -c 50 -q"
    "$haypile" server --port "$port" --admin-bind "" --data-dir "$work/data" $server 2>"$work/log" &
    pid=$!
    until [ "$(redis-cli -p "$port" PING 2>/dev/null)" = PONG ]; do
        kill -0 "$pid" 2>/dev/null || { pid=; cat "$work/log" >&2; exit 1; }
        sleep 0.1
    done
    "$haypile" bench -p "$port" -t load -r $keys -d $size --random-values -q >/dev/null
    # The first run fills the server's caches.
    "$haypile" bench -p "$port" $load --seconds 2 >/dev/null
    perf record -q -F 299 --call-graph dwarf,16384 -p "$pid" -o "$work/perf" -- \
        "$haypile" bench -p "$port" $load --seconds 4 >/dev/null
    kill "$pid"
    wait "$pid"
    pid=
    draw "server: haypile server $server" "load:   haypile bench $load"
done
