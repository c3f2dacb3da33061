#!/bin/sh
# Creates an HA pair from the files in the current directory, or deploys changes to them. Copy this script, and adapt
# its host names, addresses, lists and blocks. See docs/operating/policy-changes.md.
# shellcheck disable=SC2029 # The names of the units must expand on this side of SSH.
set -eu

ssh fw-1 tidegate policy check - < policy.toml

for host in fw-1 fw-2 witness; do
    unit=tidegate
    [ $host != witness ] || unit=tidegate-witness
    ssh $host "cd /etc/tidegate && cat > node.new && chmod 644 node.new &&
        tidegate node check --config node.new && mv node.new node.toml &&
        systemctl enable --now $unit" < $host.toml
done

# A reinstalled machine must replace its former self. `cluster members` exits with code 1 on a non-member.
members='' strangers=''
for host in fw-1 fw-2 witness; do
    list=$(ssh $host tidegate cluster members -o json 2>/dev/null) || case $? in
        1) strangers="$strangers $host" ;;
        5) ;;
        *) echo "cannot tell whether $host is a member" >&2; exit 1 ;;
    esac
    members=$members$list
done
for host in $strangers; do
    case $host:$members in
        fw-1:?* | *\"node\":\ \"$host\"*)
            echo "$host has lost its membership. On a surviving node, run 'tidegate cluster remove $host' and"
            echo "'tidegate cluster token create'. Then run 'tidegate cluster join' on $host, and deploy again."
            echo "See 'Replace a node' in /usr/share/doc/tidegate/docs/operating/cluster.md."
            exit 1 ;;
    esac
done

ssh fw-1 tidegate cluster init --if-needed --name edge --address 10.90.0.1 --address 10.1.0.11
ssh fw-1 tidegate cluster token create --ttl 1m |
    ssh fw-2 tidegate cluster join - --if-needed --address 10.90.0.2 --address 10.1.0.12
ssh fw-1 tidegate cluster token create --ttl 1m --role witness |
    ssh witness tidegate cluster join - --if-needed --address 10.90.0.9 --address 10.1.0.19

# Deploy blocks and lists before the policy that relies on them.
ssh fw-1 tidegate block 198.51.100.7 --if-needed
ssh fw-1 tidegate list replace scanners --undeclared --file - < scanners.txt
ssh fw-1 tidegate policy apply - --keep-peers < policy.toml
ssh fw-1 tidegate unblock 198.51.100.8 --if-needed

ssh fw-1 tidegate status --require redundant --wait 2m
# Omit this on an active/active pair, where preemption places the groups.
ssh fw-1 tidegate cluster switchover --group 1 --to fw-1 --if-needed
