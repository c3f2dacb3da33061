#!/bin/sh
# Starts strongSwan, and loads /etc/swanctl once it answers.
set -eu
charon-systemd &
charon=$!
trap 'wait $charon' TERM
until swanctl --stats >/dev/null 2>&1; do
    kill -0 $charon
    sleep 0.1
done
swanctl --load-all --noprompt
wait $charon
