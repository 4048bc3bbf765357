//! SENTINEL: lets Redis Sentinel clients find the leader.
//!
//! Every node acts as a Sentinel that monitors one master, this cluster, and notifies its own clients of
//! leader changes.

use std::cell::{OnceCell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use quorate_cluster::config::Config;
use quorate_cluster::{Cluster, Liveness};
use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, Reply};
use quorate_replica::{Failure, Member, NodeId, RaftView};
use tokio::task::spawn_local;

use super::cluster::{host_port, name as id_of};
use super::{CommandResult, Cx};
use crate::connection::Connection;
use crate::connection::describe::text;
use crate::node::Node;
use crate::node::tls_address::tls_address_of;
use crate::pubsub::channels::Channels;

const NO_SUCH_MASTER: CommandError = CommandError::fixed("ERR No such master with that name");
const ABSENT: &str = "nothing else watches the nodes. SENTINEL FAILOVER hands leadership over, QUORATE NODE \
     changes the members";
/// How long a query waits for a leader. An election normally finishes sooner, and clients assume that a
/// Sentinel that reports no master does not monitor it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The subcommands: name, number of arguments, their syntax, and the help text.
const SUBCOMMANDS: [(&str, usize, &str, &str); 11] = [
    ("CKQUORUM", 1, " <master-name>", "Reports whether a majority of the voters is reachable."),
    ("FAILOVER", 1, " <master-name>", "Hands leadership over to another node."),
    ("GET-MASTER-ADDR-BY-NAME", 1, " <master-name>", "Returns the address of the leader."),
    ("HELP", 0, "", "Prints this help."),
    (
        "IS-MASTER-DOWN-BY-ADDR",
        4,
        " <ip> <port> <current-epoch> <runid>",
        "Reports whether there is no leader.",
    ),
    ("MASTER", 1, " <master-name>", "Returns the state of the leader."),
    ("MASTERS", 0, "", "The same, as a list."),
    ("MYID", 0, "", "Returns the ID of this node."),
    ("REPLICAS", 1, " <master-name>", "Returns the state of the other nodes."),
    ("SENTINELS", 1, " <master-name>", "Lists the nodes that can be asked beside this one."),
    ("SLAVES", 1, " <master-name>", "The same as REPLICAS."),
];
/// The subcommands of Redis Sentinel that are not supported.
const UNSUPPORTED: [&str; 9] =
    ["CONFIG", "DEBUG", "FLUSHCONFIG", "INFO-CACHE", "MONITOR", "PENDING-SCRIPTS", "REMOVE", "RESET", "SET"];

/// Whether a command must run asynchronously: it transfers leadership, or asks for the leader during an
/// election.
pub(super) fn is_async(node: &Node, args: &[&[u8]]) -> bool {
    let is = |word: &&str| args[1].eq_ignore_ascii_case(word.as_bytes());
    let asks = ["get-master-addr-by-name", "master", "masters", "replicas", "slaves"];
    is(&"failover") || asks.iter().any(is) && node.cluster.view().leader.is_none() && !node.lacks_quorum(0)
}

/// Executes such a command.
pub(super) async fn sentinel_async(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let is_failover = args[1].eq_ignore_ascii_case(b"failover");
    if is_failover && args.len() == 3 && node.is_name_of_master(&args[2]) {
        return super::failover::failover(node, connection, vec![b"failover".to_vec()]).await;
    }
    let deadline = Instant::now() + LEADER_TIMEOUT;
    while !is_failover && node.cluster.view().leader.is_none() && Instant::now() < deadline {
        clock::sleep(POLL_INTERVAL).await;
    }
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let cx = Cx { node: &node, connection: &connection };
    connection.reply(&mut |reply| {
        if let Err(error) = sentinel(&cx, &args, reply) {
            reply.error(&error);
        }
    });
}

/// `SENTINEL subcommand …`. It writes nothing if it returns an error.
pub(super) fn sentinel(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let node = cx.node;
    let name = parse(args)?;
    node.channels.sentinels_asked.set(true);
    let watched = SentinelView { node, view: cx.view(), liveness: cx.liveness() };
    // The master name, where one is expected, is the first argument.
    let master = args.get(2).copied().unwrap_or_default();
    let is_known = node.is_name_of_master(master);
    match name {
        "GET-MASTER-ADDR-BY-NAME" => match watched.leader().filter(|_| is_known) {
            Some((_, leader)) => {
                let (host, port) = host_port(&leader.addr);
                reply.array(2);
                reply.bulk(host.as_bytes());
                reply.bulk(port.to_string().as_bytes());
            }
            None => reply.null_array(),
        },
        "HELP" => help(reply),
        "IS-MASTER-DOWN-BY-ADDR" => {
            reply.array(3);
            reply.int(watched.leader().is_none().into());
            reply.bulk(b"*");
            reply.int(0);
        }
        "MASTERS" => {
            let names = node.config.sentinel_master_name();
            reply.array(names.split_whitespace().count());
            names.split_whitespace().for_each(|name| watched.master(name, reply));
        }
        "MYID" => reply.bulk(watched.id(node.cluster.node_id()).as_bytes()),
        _ if !is_known => return Err(NO_SUCH_MASTER),
        "CKQUORUM" => watched.check_quorum(reply)?,
        // node-redis asks the next Sentinel only after an error.
        "MASTER" if node.lacks_quorum(0) => return Err(Failure::NoQuorum.error()),
        "MASTER" => watched.master(&text(master), reply),
        "REPLICAS" | "SLAVES" => {
            let others: Vec<_> =
                watched.members().filter(|(id, _)| Some(*id) != watched.view.leader).collect();
            reply.array(others.len());
            others.into_iter().for_each(|(id, member)| watched.replica(id, member, reply));
        }
        "SENTINELS" => {
            let others: Vec<_> = watched.members().filter(|(id, _)| *id != node.cluster.node_id()).collect();
            reply.array(others.len());
            others.into_iter().for_each(|(id, member)| watched.sentinel(id, member, reply));
        }
        // FAILOVER gets here only within a transaction.
        _ => return Err(CommandError::fixed("ERR Command not allowed inside a transaction")),
    }
    Ok(())
}

/// Looks up the subcommand and checks its arity.
fn parse(args: &[&[u8]]) -> Result<&'static str, CommandError> {
    let word = args[1].to_ascii_uppercase();
    if let Some((name, count, ..)) = SUBCOMMANDS.iter().find(|(name, ..)| name.as_bytes() == word) {
        let wrong = || CommandError::wrong_arity(&format!("sentinel|{}", name.to_ascii_lowercase()));
        return if args.len() == 2 + count { Ok(name) } else { Err(wrong()) };
    }
    Err(CommandError::new(match UNSUPPORTED.iter().find(|name| name.as_bytes() == word) {
        Some(name) => format!("ERR SENTINEL {name} is not implemented in Quorate: {ABSENT}"),
        None => format!("ERR unknown subcommand '{}'. Try SENTINEL HELP.", text(args[1])),
    }))
}

fn help(reply: &mut Reply<'_>) {
    reply.array(1 + 2 * SUBCOMMANDS.len());
    reply.simple("SENTINEL <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    for (name, _, arguments, what) in SUBCOMMANDS {
        reply.simple(&format!("{name}{arguments}"));
        reply.simple(&format!("    {what}"));
    }
}

/// Returns the callback that publishes a leader change to this node's clients, as a Sentinel would. It sends
/// both `+switch-master` and `+slave`, because libraries differ in which they wait for.
pub(crate) fn announcer(
    config: Config,
    cluster: Cluster,
    channels: Rc<Channels>,
    node: Rc<OnceCell<Weak<Node>>>,
) -> Rc<dyn Fn(NodeId)> {
    let last = RefCell::new((0, String::new()));
    Rc::new(move |leader| {
        let view = cluster.view();
        if view.is_witness(leader) {
            return;
        }
        let members = view.members;
        // A node that has just joined may not know the address yet, and the old leader may no longer be a
        // member.
        let addr_of = |id: NodeId| members.get(&id).map(|member| member.addr.clone());
        let addr = addr_of(leader).unwrap_or_default();
        let (old, old_addr) = last.replace((leader, addr.clone()));
        let before = addr_of(old).unwrap_or(old_addr);
        if before.is_empty() || addr.is_empty() || before == addr {
            return;
        }
        announce(&config, &channels, false, &before, &addr);
        let Some(node) = node.get().and_then(Weak::upgrade).filter(|_| config.tls_port() != 0) else {
            return;
        };
        // The TLS addresses are in the keyspace, which the caller has borrowed.
        spawn_local(async move {
            let before = tls_address_of(&node, old).unwrap_or(before);
            let addr = tls_address_of(&node, leader).unwrap_or(addr);
            announce(&node.config, &node.channels, true, &before, &addr);
        });
    })
}

/// Publishes a change of leader to the clients that use TLS, or to those that do not.
fn announce(config: &Config, channels: &Channels, over_tls: bool, before: &str, addr: &str) {
    let ((old_host, old_port), (host, port)) = (host_port(before), host_port(addr));
    for name in config.sentinel_master_name().split_whitespace() {
        let switch = format!("{name} {old_host} {old_port} {host} {port}");
        channels.publish_sentinel_event(b"+switch-master", switch.as_bytes(), over_tls);
        let replica = format!("slave {before} {old_host} {old_port} @ {name} {host} {port}");
        channels.publish_sentinel_event(b"+slave", replica.as_bytes(), over_tls);
    }
}

/// The cluster, as a Sentinel would see it.
struct SentinelView<'a> {
    node: &'a Node,
    view: RaftView,
    liveness: Liveness,
}

/// The fields that describe a node.
type Fields = Vec<(&'static str, String)>;

fn write(fields: &Fields, reply: &mut Reply<'_>) {
    reply.map(fields.len());
    for (name, value) in fields {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
}

impl SentinelView<'_> {
    fn members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.view.members.iter().map(|(id, member)| (*id, member))
    }

    fn leader(&self) -> Option<(NodeId, &Member)> {
        self.members().find(|(id, _)| Some(*id) == self.view.leader)
    }

    fn id(&self, id: NodeId) -> String {
        self.view.members.get(&id).map(|member| id_of(id, member)).unwrap_or_default()
    }

    /// The flags of a node that is not the leader. Clients skip nodes that are marked as down.
    fn flags(&self, id: NodeId, what: &str) -> String {
        let down = if self.liveness.is_down(id) { ",s_down,disconnected" } else { "" };
        format!("{what}{down}")
    }

    /// The fields that all roles have. `flags` starts with the role.
    fn common(&self, name: String, id: NodeId, member: &Member, flags: &str) -> Fields {
        let (host, port) = host_port(&member.addr);
        vec![
            ("name", name),
            ("ip", host.to_owned()),
            ("port", port.to_string()),
            ("runid", id_of(id, member)),
            ("flags", flags.to_owned()),
            ("link-pending-commands", "0".to_owned()),
            ("link-refcount", "1".to_owned()),
            ("last-ping-sent", "0".to_owned()),
            ("last-ok-ping-reply", "0".to_owned()),
            ("last-ping-reply", "0".to_owned()),
            ("down-after-milliseconds", self.node.config.election_timeout_max().as_millis().to_string()),
        ]
    }

    /// Describes the master. Without a leader, this node is reported in its place and flagged as down.
    fn master(&self, name: &str, reply: &mut Reply<'_>) {
        let me = self.node.cluster.node_id();
        let (id, member, flags) = match self.leader() {
            Some((id, member)) => (id, member.clone(), "master"),
            None => (me, self.view.members.get(&me).cloned().unwrap_or_default(), "master,s_down,o_down"),
        };
        let mut fields = self.common(name.to_owned(), id, &member, flags);
        fields.extend([
            ("info-refresh", "0".to_owned()),
            ("role-reported", "master".to_owned()),
            ("role-reported-time", "0".to_owned()),
            ("config-epoch", self.view.term.to_string()),
            ("num-slaves", self.view.members.len().saturating_sub(1).to_string()),
            ("num-other-sentinels", self.view.members.len().saturating_sub(1).to_string()),
            ("quorum", (self.view.voters.len() / 2 + 1).to_string()),
            ("failover-timeout", self.node.config.write_timeout().as_millis().to_string()),
            ("parallel-syncs", "1".to_owned()),
        ]);
        write(&fields, reply);
    }

    fn replica(&self, id: NodeId, member: &Member, reply: &mut Reply<'_>) {
        let (host, port) = self.leader().map_or(("?", 0), |(_, leader)| host_port(&leader.addr));
        let mut fields = self.common(member.addr.clone(), id, member, &self.flags(id, "slave"));
        let link = if self.leader().is_some() { "ok" } else { "err" };
        fields.extend([
            ("info-refresh", "0".to_owned()),
            ("role-reported", "slave".to_owned()),
            ("role-reported-time", "0".to_owned()),
            ("master-link-down-time", "0".to_owned()),
            ("master-link-status", link.to_owned()),
            ("master-host", host.to_owned()),
            ("master-port", port.to_string()),
            ("slave-priority", "100".to_owned()),
            (
                "slave-repl-offset",
                self.view.matched.get(&id).copied().unwrap_or(self.view.committed).to_string(),
            ),
            ("replica-announced", "1".to_owned()),
        ]);
        write(&fields, reply);
    }

    fn sentinel(&self, id: NodeId, member: &Member, reply: &mut Reply<'_>) {
        let mut fields = self.common(id_of(id, member), id, member, &self.flags(id, "sentinel"));
        fields.extend([
            ("last-hello-message", "0".to_owned()),
            ("voted-leader", "?".to_owned()),
            ("voted-leader-epoch", "0".to_owned()),
        ]);
        write(&fields, reply);
    }

    fn check_quorum(&self, reply: &mut Reply<'_>) -> CommandResult {
        if self.node.cluster.reachable_leader().is_none() {
            return Err(CommandError::fixed(
                "NOQUORUM no majority of the voters answers this node. QUORATE STATUS says which nodes are \
                 missing",
            ));
        }
        let usable = self.view.members.keys().filter(|id| !self.liveness.is_down(**id)).count();
        reply.simple(&format!(
            "OK {usable} usable Sentinels. Quorum and failover authorization can be reached"
        ));
        Ok(())
    }
}
