//! Asks the cluster who its nodes are, and each of them how it fares.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_resp::Value;
use tokio::task::JoinHandle;

use crate::Proxy;
use crate::link::{Link, Peer, in_time};
use crate::nodes::{NodeSeen, Position, Shard};

const LOOK_AT_CLUSTER: Duration = Duration::from_millis(500);
const LOOK_AT_NODE: Duration = Duration::from_millis(100);

/// Of a map in RESP2.
fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    map.as_array()?.as_chunks().0.iter().find(|[key, _]| key.as_str() == Some(name)).map(|[_, value]| value)
}

fn number(map: &Value, name: &str) -> Option<u64> {
    field(map, name)?.as_int()?.try_into().ok()
}

fn text<'a>(map: &'a Value, name: &str) -> &'a str {
    field(map, name).and_then(Value::as_str).unwrap_or_default()
}

async fn open(proxy: &Proxy, addr: &str) -> io::Result<Link> {
    let mut link = Link::open(proxy, addr, Peer::PROXY).await?;
    if !proxy.options.login.is_empty() {
        link.ask(&[&["AUTH".to_owned()], &proxy.options.login[..]].concat()).await?;
    } else if !link.is_logged_in {
        return Err(io::Error::other("it asks for a password: give the proxy --password"));
    }
    Ok(link)
}

/// Runs for ever.
pub(crate) async fn watch_cluster(proxy: Arc<Proxy>) {
    let (mut watchers, mut said) = (BTreeMap::new(), BTreeMap::new());
    loop {
        let known =
            proxy.nodes.homes("").into_iter().filter_map(|id| proxy.nodes.with(id, |node| node.addr.clone()));
        for addr in known.chain(proxy.options.cluster.iter().cloned()).collect::<Vec<_>>() {
            let Err(error) = follow(&proxy, &addr, &mut watchers).await else { break };
            let trouble = format!("{addr}: {error}");
            if said.insert(addr, trouble.clone()).as_ref() != Some(&trouble) {
                tracing::warn!("cannot ask {trouble}");
            }
            proxy.nodes.known().trouble = trouble;
        }
        clock::sleep(LOOK_AT_NODE).await;
    }
}

/// Asks one node, until others know better.
async fn follow(
    proxy: &Arc<Proxy>,
    addr: &str,
    watchers: &mut BTreeMap<u64, JoinHandle<()>>,
) -> io::Result<()> {
    let mut link = open(proxy, addr).await?;
    loop {
        let (members, shards) =
            (link.ask(&["QUORATE", "NODE", "LIST"]).await?, link.ask(&["QUORATE", "SHARDS"]).await?);
        {
            let mut known = proxy.nodes.known();
            let mut before = std::mem::take(&mut known.nodes);
            for member in members
                .as_array()
                .unwrap_or_default()
                .iter()
                .filter(|member| text(member, "role") != "witness")
            {
                let id = number(member, "id").unwrap_or_default();
                // A node that listens on all addresses may not know its own.
                let addr = Some(text(member, "addr"))
                    .filter(|own| {
                        id != link.node || !own.starts_with("0.0.0.0:") && !own.starts_with("[::]:")
                    })
                    .unwrap_or(addr);
                let node = NodeSeen {
                    id,
                    addr: addr.to_owned(),
                    zone: text(member, "zone").to_owned(),
                    ..before.remove(&id).unwrap_or_default()
                };
                known.nodes.insert(id, node);
                watchers.entry(id).or_insert_with(|| tokio::spawn(watch_node(proxy.clone(), id)));
            }
            before.keys().filter_map(|id| watchers.remove(id)).for_each(|watcher| watcher.abort());
            known.shards = shards.as_array().unwrap_or_default().iter().map(shard).collect();
            known.trouble.clear();
        }
        clock::sleep(LOOK_AT_CLUSTER).await;
        if proxy.nodes.is_out(link.node, Duration::ZERO) {
            return Ok(());
        }
    }
}

fn shard(told: &Value) -> Shard {
    let range = |text: &str| {
        text.split_once('-').and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?))
    };
    let nodes = field(told, "nodes").and_then(Value::as_array).unwrap_or_default();
    Shard {
        slots: text(told, "slots").split(',').filter_map(range).collect(),
        leader: number(told, "leader"),
        nodes: nodes.iter().filter_map(Value::as_int).map(i64::unsigned_abs).collect(),
    }
}

async fn watch_node(proxy: Arc<Proxy>, id: u64) {
    let (mut link, mut said) = (None, None);
    while let Some(addr) = proxy.nodes.with(id, |node| node.addr.clone()) {
        let state = look(&proxy, id, &addr, &mut link).await.unwrap_or_else(|error| {
            link = None;
            proxy.nodes.with(id, |node| node.is_ready = false);
            format!("cannot be asked: {error}")
        });
        if said.replace(state.clone()).as_ref() != Some(&state) {
            tracing::info!("node {id} ({addr}) {state}");
        }
        clock::sleep(LOOK_AT_NODE).await;
    }
}

/// How a node fares, in words.
async fn look(proxy: &Proxy, id: u64, addr: &str, link: &mut Option<Link>) -> io::Result<String> {
    let link = match link {
        Some(link) => link,
        None => link.insert(open(proxy, addr).await?.of_node(id)?),
    };
    let (status, asked) = (link.ask(&["QUORATE", "STATUS"]).await?, Instant::now());
    let position = Position::parse(&in_time(link.call(&["QUORATE", "POSITION"])).await?).unwrap_or_default();
    let (is_ready, lags) =
        (number(&status, "ready") == Some(1), proxy.nodes.lags(position, asked, proxy.options.lag_max));
    proxy.nodes.with(id, |node| {
        (node.is_ready, node.lags, node.leads) = (is_ready, lags, number(&status, "leader") == Some(id));
        node.round_trip = if node.heard.replace(Instant::now()).is_some() {
            (node.round_trip * 7 + asked.elapsed()) / 8
        } else {
            asked.elapsed()
        };
    });
    Ok(match (is_ready, lags) {
        (false, _) => "is not ready",
        (true, true) => "lags",
        (true, false) => "is ready",
    }
    .to_owned())
}
