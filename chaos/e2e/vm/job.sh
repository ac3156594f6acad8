#!/bin/sh
# A workload that needs a second to save on SIGTERM and then exits with 0.
trap 'sleep 1; touch /var/tmp/job/saved; exit 0' TERM
while :; do
    echo >>/var/tmp/job/ticks
    sleep 1
done
