# Run the host's commands on an emulated machine, one at a time, without writing to its disk.
# A request is a line with a script. The response is a line with its exit code, its output and its
# error output. The texts are in Base64.
ports=(/dev/vport*)
exec 3<>"${ports[0]}"
echo ready >&3
while read -r request <&3; do
    bash -c "$(base64 --decode <<<"$request")" >/run/agent.out 2>/run/agent.err 3>&-
    echo "$?,$(base64 --wrap=0 /run/agent.out),$(base64 --wrap=0 /run/agent.err)" >&3
done
