//! MEMORY, except for USAGE: the memory of this node's process and its queues (R18).

use quorate_env::MemoryUse;
use quorate_keyspace::{Keyspace, Reply};

use super::{CommandResult, Cx};

/// The approximate memory use of an empty node.
const FRESH_BYTES: u64 = 64 << 20;

/// The figures of MEMORY and INFO memory, in bytes.
pub(super) struct Usage {
    /// Allocated by the process.
    pub(super) used: u64,
    /// The resident set size.
    pub(super) resident: u64,
    /// The highest `used` observed.
    pub(super) peak: u64,
    /// Allocated at startup.
    pub(super) startup: u64,
    /// Client buffers: unread replies and incomplete commands.
    pub(super) clients: u64,
    /// The startup memory, old values and all queues, including client buffers.
    pub(super) overhead: u64,
    /// The remainder, which is attributed to data.
    pub(super) dataset: u64,
}

impl Usage {
    pub(super) fn of(cx: &Cx<'_>) -> Self {
        let (memory, queues) = (&cx.node.process, cx.node.replica.memory());
        let (used, peak, startup) = (memory.used(), memory.peak(), (memory.startup)());
        let clients = cx.node.clients().iter().map(|c| c.memory_bytes() as u64).sum();
        let resident = (memory.resident)();
        let overhead = startup + (queues.used() as u64).max(clients) + cx.node.retained_bytes();
        Self { used, resident, peak, startup, clients, overhead, dataset: used.saturating_sub(overhead) }
    }

    /// Resident bytes per allocated byte.
    pub(super) fn fragmentation(&self) -> f64 {
        if self.used == 0 { 1.0 } else { self.resident as f64 / self.used as f64 }
    }

    /// The data's share of the memory allocated since startup.
    pub(super) fn dataset_percent(&self) -> f64 {
        percent(self.dataset, self.used.saturating_sub(self.startup))
    }
}

pub(super) fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { (100.0 * part as f64 / whole as f64).min(100.0) }
}

/// `MEMORY STATS`
pub(super) fn stats(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let usage = Usage::of(cx);
    let keys = |db| cx.node.shards.sum(|shard| shard.with_keyspace(|k| k.stats(db).keys) as u64) as usize;
    let databases: Vec<(usize, usize)> = cx.node.replica.with_keyspace(|k| {
        (0..k.databases()).map(|db| (db, keys(db))).filter(|(_, keys)| *keys > 0).collect()
    });
    let keys: u64 = databases.iter().map(|(_, keys)| *keys as u64).sum();
    let (script_bytes, function_bytes, _) = cx.node.replica.with_keyspace(Keyspace::script_bytes);
    let integers: [(&str, u64); 10] = [
        ("peak.allocated", usage.peak),
        ("total.allocated", usage.used),
        ("startup.allocated", usage.startup),
        ("replication.backlog", 0),
        ("clients.slaves", cx.node.redis_replicas.buffered_bytes()),
        ("clients.normal", usage.clients),
        ("cluster.links", cx.node.replica.memory().used_by(MemoryUse::Bus) as u64),
        ("aof.buffer", cx.node.replica.consensus().log().stats().bytes_pending),
        ("lua.caches", script_bytes as u64),
        ("functions.caches", function_bytes as u64),
    ];
    let put = |reply: &mut Reply<'_>, name: &str, n: u64| {
        reply.bulk(name.as_bytes());
        reply.int(n.cast_signed());
    };
    let ratio = |reply: &mut Reply<'_>, name: &str, ratio: f64| {
        reply.bulk(name.as_bytes());
        reply.double(ratio);
    };
    reply.map(integers.len() + databases.len() + 17);
    integers.iter().for_each(|(name, n)| put(reply, name, *n));
    for (db, _) in &databases {
        reply.bulk(format!("db.{db}").as_bytes());
        reply.map(3);
        for name in
            ["overhead.hashtable.main", "overhead.hashtable.expires", "overhead.hashtable.slot-to-keys"]
        {
            put(reply, name, 0);
        }
    }
    put(reply, "overhead.total", usage.overhead);
    put(reply, "keys.count", keys);
    put(reply, "keys.bytes-per-key", usage.dataset.checked_div(keys).unwrap_or(0));
    put(reply, "dataset.bytes", usage.dataset);
    ratio(reply, "dataset.percentage", usage.dataset_percent());
    ratio(reply, "peak.percentage", percent(usage.used, usage.peak));
    put(reply, "allocator.allocated", usage.used);
    put(reply, "allocator.active", usage.resident);
    put(reply, "allocator.resident", usage.resident);
    for name in ["allocator-fragmentation", "allocator-rss", "rss-overhead"] {
        ratio(reply, &format!("{name}.ratio"), 1.0);
        put(reply, &format!("{name}.bytes"), 0);
    }
    ratio(reply, "fragmentation", usage.fragmentation());
    put(reply, "fragmentation.bytes", usage.resident.saturating_sub(usage.used));
    Ok(())
}

/// `MEMORY DOCTOR`
pub(super) fn doctor(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let (usage, limit) = (Usage::of(cx), cx.node.config.own_maxmemory());
    let queues = cx.node.replica.memory();
    let mut found = Vec::new();
    if usage.used < usage.startup.saturating_add(FRESH_BYTES) {
        found.push("The node is nearly empty: there is nothing to report yet.".to_owned());
    } else if usage.peak > usage.used / 2 * 3 {
        found.push(format!(
            "It has held {} bytes, and holds {} now: the allocator gives memory back to the system bit by \
             bit.",
            usage.peak, usage.used
        ));
    }
    if limit > 0 && usage.used > limit / 10 * 9 {
        found.push(format!(
            "It holds {} of the {limit} bytes of maxmemory: beyond that, keys are evicted or commands \
             refused, as maxmemory-policy says.",
            usage.used
        ));
    }
    found.extend(cx.node.full_reader_warning().map(|warning| format!("Status warns that {warning}.")));
    if queues.used() > queues.limit() / 2 {
        found.push(format!(
            "Its queues hold {} of {} bytes: clients that read slowly, or more writes than the disks take. \
             INFO memory says which queue it is.",
            queues.used(),
            queues.limit()
        ));
    }
    if found.is_empty() {
        found.push("Nothing is wrong with the memory of this node.".to_owned());
    }
    reply.verbatim(*b"txt", (found.join("\n") + "\n").as_bytes());
    Ok(())
}

/// `MEMORY MALLOC-STATS`
pub(super) fn malloc_stats(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let usage = Usage::of(cx);
    let pending = cx.node.shards.sum(|shard| shard.with_keyspace(Keyspace::garbage_len) as u64);
    let text = format!(
        "allocator: {}\n\
         bytes held by the process: {}\n\
         the most seen: {}\n\
         keys and values that are being freed: {pending}\n",
        cx.node.process.allocator, usage.used, usage.peak
    );
    reply.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// `MEMORY PURGE`
pub(super) fn purge(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    cx.node.process.pages.inspect(|pages| (pages.release)());
    reply.ok();
    Ok(())
}
