# For the test in src/storage_ports.rs, in namespaces of its own: a node between a pod and a server.
mount -t tmpfs none /run
echo 1 >/proc/sys/net/ipv4/ip_forward
join() {
    ip netns add "$1"
    ip link add "$1" up type veth peer name eth0 netns "$1"
    ip address add "$2.1/24" dev "$1"
    ip -n "$1" address add "$2.2/24" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" route add default via "$2.1"
}
join server 192.0.2
join pod 198.51.100
# It returns when it listens, and answers each line.
ip netns exec server perl -MIO::Socket::INET -e '$port = IO::Socket::INET->new(LocalPort => 4420, Listen => 9) or die;
    exit if fork; while ($client = $port->accept) { print $client $_ while <$client> }'
connect='exec 3<>/dev/tcp/192.0.2.2/4420'
in_pod() { ip netns exec pod timeout "$1" bash -ec "$2"; }

in_pod 60 "$connect"
nft "$RULES"
in_pod 1 "$connect" && exit 1
timeout 60 bash -ec "$connect; echo >&3; read <&3"
nft list ruleset | grep elements && exit 1
in_pod 60 'LC_ALL=C; : </dev/tcp/192.0.2.2/22' 2>&1 | grep refused
nft "$WITH_ROUTED_NODE"
in_pod 60 "$connect; echo >&3; read <&3"
nft "$RULES"
in_pod 1 "$connect" && exit 1

# A connection from before the rule goes on, and its owner can reconnect, also after a restart of the plugin.
nft flush ruleset
exec 4</proc/self/ns/net
in_pod 60 "$connect; nsenter --net=/dev/fd/4 nft '$RULES'; echo >&3; read <&3"
nft "$RULES"
in_pod 60 "$connect"
nft list ruleset | grep 'elements = { 198.51.100.2 '
