#!/bin/bash
# The beginning of the session in which tests/tools/pages.rs runs a page.
set -eo pipefail

# What runs until a signal ends it has a terminal of its own at a reader's desk. Here it goes into the background, and
# a server is waited for. Unless the page says otherwise it gets little of the machine, $PORT, and no admin port.
haypile() {
    case "$*" in
    server*) ;;
    "binlog --follow"*) command haypile "$@" & return ;;
    *) command haypile "$@"; return ;;
    esac
    local flag log
    for flag in --port="$PORT" --admin-bind= --cores=1 --memory-budget=128MiB; do
        # A file may have a budget.
        [[ $flag == --memory* && " $* " == *" -c "* ]] && continue
        [[ " $* " == *" ${flag%%=*}"[\ =]* ]] || set -- "$@" "$flag"
    done
    # The page has put it into the background, and wants to know its process.
    [ "$BASHPID" = $$ ] || exec haypile "$@"
    log=$(mktemp server-XXXX.log)
    command haypile "$@" >"$log" 2>&1 &
    until grep -q ' ready port=' "$log"; do
        kill -0 $! || { cat "$log"; return 1; }
        sleep 0.05
    done
}

# `until_says TEXT COMMAND...`: for what a reader sees a moment later.
until_says() {
    local text=$1
    shift
    until [[ $("$@") == *"$text"* ]]; do sleep 0.05; done
}
