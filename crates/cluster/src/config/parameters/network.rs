//! The parameters for listening, announced addresses and client connections.

use super::{INT_MAX, MB, Parameter, bytes, count, node, seconds};
use crate::config::kind::Kind;

pub(super) const NETWORK: &[Parameter] = &[
    node("port", count(0, 55_535), "6379").at_start().doc(
        "Sets the TCP port for clients; `--listen` also sets it. The cluster bus listens on this port + \
         10000 and HTTP on this port + 3000, unless `cluster-port` and `http-port` are set. 0 disables the \
         port: clients then use `tls-port`, from which the other two ports are derived, or only \
         `unixsocket`.",
    ),
    node("bind", Kind::Addresses, "127.0.0.1").at_start().doc(
        "Specifies the [addresses](#addresses) on which the node listens for clients; `--listen` sets a \
         single one. The cluster bus and HTTP listen on the first address, on loopback addresses, and with \
         `* ::*` on both IP families. An address prefixed with `-` is skipped if the host does not have it.",
    ),
    node("cluster-port", count(0, 65_535), "0").at_start().doc(
        "Sets the port of the cluster bus, which nodes use to communicate. 0 means the client port + 10000. \
         To join a node that uses another port, give its address as `HOST:PORT@BUSPORT`.",
    ),
    node("http-port", count(0, 65_535), "0")
        .at_start()
        .doc("Sets the port of the HTTP endpoints. 0 means the client port + 3000."),
    node("http-listen", Kind::Text, "").at_start().doc(
        "Sets the address and port of the HTTP endpoints, if the address differs from the client address. \
         `--http-listen` also sets it.",
    ),
    node("unixsocket", Kind::Text, "").at_start().doc(
        "Specifies the path of a Unix socket on which the node accepts clients in addition to TCP. Protected \
         mode treats these clients as local. A stale socket left by a process that has exited is replaced.",
    ),
    node("unixsocketperm", Kind::FileMode, "0").at_start().doc(
        "Sets the permissions of the Unix socket in octal, such as 770. 0 uses the umask of the process.",
    ),
    node("unixsocketgroup", Kind::Text, "").at_start().doc(
        "Sets the name of the group that owns the Unix socket. If empty, the group of the process is used.",
    ),
    node("cores", count(0, 64), "0").at_start().doc(
        "Sets the number of CPU cores that serve clients; `--cores` also sets it. While the first core is \
         busy, the others take over connections and execute their reads. Expensive writes are executed in \
         parallel. 0 uses all cores of the host, up to 8. With 0 on a host with two cores, the first core \
         serves all connections.",
    ),
    node("cluster-announce-ip", Kind::Text, "").at_start().doc(
        "Specifies the address or host name at which clients and other nodes reach this node, if it differs \
         from the listen address, as it does behind NAT or in a container.",
    ),
    node("cluster-announce-hostname", Kind::Text, "").at_start().doc(
        "Specifies an address or host name that is announced only for clients and HTTP, when they use a \
         different network from the cluster bus. `--announce` takes precedence.",
    ),
    node("cluster-announce-port", count(0, 65_535), "0").at_start().doc(
        "Sets the port at which clients reach this node. 0 means the port that it listens on. `--announce` \
         takes precedence.",
    ),
    node("cluster-announce-bus-port", count(0, 65_535), "0").at_start().doc(
        "Sets the cluster bus port at which other nodes reach this node. 0 means the announced client port + \
         10000.",
    ),
    node("cluster-announce-http", Kind::Text, "").at_start().doc(
        "Specifies the `HOST:PORT` at which this node's HTTP endpoints are reached. If empty, it is derived \
         from the client address.",
    ),
    node("tcp-backlog", count(0, INT_MAX), "511").at_start().doc(
        "Sets the maximum number of connections that the operating system queues until the node accepts \
         them.",
    ),
    node("tcp-keepalive", seconds(0, INT_MAX), "300").doc(
        "Sets the idle time after which TCP sends keepalive probes to a client. 0 disables them. A change \
         applies only to new connections.",
    ),
    node("timeout", seconds(0, INT_MAX), "0").doc(
        "Closes a client connection that has been idle for this long, unless the client is subscribed or \
         blocked. 0 disables the timeout.",
    ),
    node("maxclients", count(1, u32::MAX as i64), "10000").doc(
        "Sets the maximum number of clients connected to this node. Further clients get an error. The open \
         file limit of the process must be high enough.",
    ),
    node("client-query-buffer-limit", bytes(MB, i64::MAX), "1gb").doc(
        "Sets the maximum size of the incomplete commands buffered for one connection. A connection that \
         exceeds it is closed.",
    ),
    node(
        "client-output-buffer-limit",
        Kind::OutputLimits,
        "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
    )
    .doc(
        "Limits the replies buffered for a client that does not read them, for each client class: `normal`, \
         `pubsub` and `replica` (Redis replicas of this node, for which only HARD applies). A client is \
         disconnected as soon as it exceeds HARD, or after exceeding SOFT for SECONDS. 0 means no limit. \
         Classes that are not named keep their limits.",
    ),
    node("proto-max-bulk-len", bytes(MB, 512 * MB), "512mb").doc(
        "Sets the maximum size of a single command argument. String values are limited to 512 MB regardless \
         of this setting.",
    ),
];
