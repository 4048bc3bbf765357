//! INFO.

use std::cell::Cell;
use std::fmt::Write;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::MemoryUse;
use quorate_keyspace::command::modules;
use quorate_keyspace::{Keyspace, Reply};
use quorate_replica::Replica;

use super::memory::{Usage, percent};
use super::own_keys::OwnKeys;
use super::{CommandResult, Cx, info_replication, info_stats};
use crate::connection::Connection;
use crate::connection::describe::text;
use crate::pubsub::channels::SubscriptionKind;
use crate::search::indexer::IndexStatus;

/// When a section is shown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shown {
    /// Unless the client names other sections.
    ByDefault,
    /// Only by name, or with `all` or `everything`.
    OnRequest,
}
use Shown::{ByDefault, OnRequest};

/// The sections, in order.
const SECTIONS: [(&str, Shown, Section); 14] = [
    ("server", ByDefault, server),
    ("clients", ByDefault, clients),
    ("memory", ByDefault, memory),
    ("persistence", ByDefault, persistence),
    ("stats", ByDefault, stats),
    ("replication", ByDefault, info_replication::section),
    ("cpu", ByDefault, cpu),
    ("modules", ByDefault, |cx, out| out.push_str(&modules::info(cx.level()))),
    ("search", OnRequest, search),
    ("commandstats", OnRequest, info_stats::commands),
    ("errorstats", ByDefault, info_stats::errors),
    ("latencystats", OnRequest, info_stats::latencies),
    ("cluster", ByDefault, cluster),
    ("keyspace", ByDefault, keyspace),
];

type Section = fn(&Cx<'_>, &mut String);

pub(super) fn info(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let wanted: Vec<String> = args[1..].iter().map(|a| text(a).to_ascii_lowercase()).collect();
    let asks_for = |words: &[&str]| wanted.iter().any(|w| words.contains(&w.as_str()));
    let all = asks_for(&["all", "everything"]);
    let by_default = all || wanted.is_empty() || asks_for(&["default"]);
    let mut out = String::new();
    for (name, shown, section) in SECTIONS {
        if all || by_default && shown == ByDefault || asks_for(&[name]) {
            if !out.is_empty() {
                out.push_str("\r\n");
            }
            let (first, rest) = name.split_at(1);
            let title = if name == "cpu" { "CPU".to_owned() } else { first.to_ascii_uppercase() + rest };
            let _ = write!(out, "# {title}\r\n");
            section(cx, &mut out);
        }
    }
    reply.verbatim(*b"txt", out.as_bytes());
    Ok(())
}

macro_rules! lines {
    ($out:ident, $($name:literal: $value:expr),+ $(,)?) => {
        // Writing to a String cannot fail.
        $(let _ = write!($out, concat!($name, ":{}\r\n"), $value);)+
    };
}
pub(super) use lines;

fn server(cx: &Cx<'_>, out: &mut String) {
    let (uptime, program) = (cx.node.started.elapsed().as_secs(), &cx.node.process.program);
    let (config, hz) = (&cx.node.config, cx.node.config.get("hz").unwrap_or_default());
    lines!(out,
        "redis_version": cx.redis_version(),
        "redis_git_sha1": program.commit.unwrap_or("00000000"),
        "redis_git_dirty": 0,
        "redis_build_id": program.commit.unwrap_or("0"),
        "redis_mode": cx.mode(),
        "os": program.os,
        "arch_bits": usize::BITS,
        "monotonic_clock": "boottime",
        "multiplexing_api": "epoll",
        "atomicvar_api": "rust",
        "gcc_version": "0.0.0",
        "process_id": std::process::id(),
        "process_supervised": if program.is_supervised { "systemd" } else { "no" },
        "run_id": cx.node.run_id,
        "tcp_port": cx.node.config.port(),
        "server_time_usec": cx.node.now_ms() * 1000,
        "uptime_in_seconds": uptime,
        "uptime_in_days": uptime / 86_400,
        "hz": hz,
        "configured_hz": hz,
        "lru_clock": (cx.node.now_ms() / 1000) & 0xff_ffff,
        "executable": program.path,
        "config_file": cx.node.process.config_file.as_ref().map_or("", |file| &file.path),
        "io_threads_active": u8::from(cx.node.totals().io_thread_reads > 0),
        "listener0": format!("name=tcp,bind={},port={}", cx.node.config.bind(), cx.node.config.port()),
    );
    if !config.unixsocket().is_empty() {
        lines!(out, "listener1": format!("name=unix,bind={}", config.unixsocket()));
    }
    if config.tls_port() != 0 {
        lines!(out, "listener2": format!("name=tls,bind={},port={}", config.bind(), config.tls_port()));
    }
    lines!(out,
        "quorate_version": env!("CARGO_PKG_VERSION"),
        "quorate_level": cx.node.cluster.consensus().level(),
        "quorate_node_id": cx.node.cluster.node_id(),
    );
}

fn search(cx: &Cx<'_>, out: &mut String) {
    let (indexes, counters) = (cx.node.search_status(), cx.node.search_counters());
    let sum = |of: fn(&IndexStatus) -> usize| indexes.iter().map(of).sum::<usize>();
    lines!(out,
        "search_number_of_indexes": indexes.len(),
        "search_indexes_loading": sum(|index| index.build.is_pending().into()),
        "search_documents": sum(|index| index.statistics.documents),
        "search_indexing_failures": sum(|index| index.statistics.failures),
        "search_backlog": sum(|index| index.backlog),
        "search_used_memory_indexes": sum(|index| index.statistics.memory_bytes),
        "search_used_memory_vector_index": sum(|index| index.statistics.vector_bytes),
        "search_queries": counters.queries,
        "search_running_queries": counters.running,
        "search_timeouts": counters.timeouts,
        "search_refused_while_loading": counters.refused_while_loading,
        "search_forwarded_while_loading": counters.forwarded,
        "search_cursors": counters.cursors,
        "search_write_stalls": counters.write_stalls,
        "search_rebuilds": counters.rebuilds,
        "search_faults": counters.faults,
    );
}

fn clients(cx: &Cx<'_>, out: &mut String) {
    let clients = cx.node.clients();
    let has_timeout =
        |c: &&Rc<Connection>| c.blocking.blocked.get().is_some_and(|blocked| blocked.has_timeout);
    let in_timeout_table = clients.iter().filter(has_timeout).count();
    // These counts are cluster-wide, because blocked clients are replicated state.
    let waited_for =
        cx.node.shards.all().iter().map(|shard| shard.with_keyspace(Keyspace::blocking_key_counts));
    let (keys, keys_on_nokey) = waited_for.fold((0, 0), |sum, each| (sum.0 + each.0, sum.1 + each.1));
    lines!(out,
        "connected_clients": clients.len(),
        "cluster_connections": 0,
        "maxclients": cx.node.clients_max(),
        "client_recent_max_input_buffer": clients.iter().map(|c| c.input.buffered.get()).max().unwrap_or(0),
        "client_recent_max_output_buffer": clients.iter().map(|c| c.output.bytes()).max().unwrap_or(0),
        "blocked_clients": clients.iter().filter(|c| c.blocking.is_blocked()).count(),
        "tracking_clients": cx.node.tracking.counts().clients,
        "pubsub_clients": clients.iter().filter(|c| !c.subscriptions.borrow().is_empty()).count(),
        "watching_clients": clients.iter().filter(|c| c.watched.get() > 0).count(),
        "clients_in_timeout_table": in_timeout_table,
        "total_blocking_keys": keys,
        "total_blocking_keys_on_nokey": keys_on_nokey,
    );
}

fn memory(cx: &Cx<'_>, out: &mut String) {
    let usage = Usage::of(cx);
    let (used, peak, limit) = (usage.used, usage.peak, cx.node.config.maxmemory());
    let queues = cx.node.replica.memory();
    let pending = cx.node.shards.sum(|shard| shard.with_keyspace(Keyspace::garbage_len) as u64);
    let (scripts, libraries, functions) = cx.node.replica.with_keyspace(|k| k.script_counts());
    let (script_bytes, function_bytes, lua_bytes) = cx.node.replica.with_keyspace(Keyspace::script_bytes);
    let (host_bytes, replica_bytes) =
        (cx.node.process.host_memory.unwrap_or(0), cx.node.redis_replicas.buffered_bytes());
    let unused_bytes = usage.resident.cast_signed() - used.cast_signed();
    lines!(out,
        "used_memory": used,
        "used_memory_human": human(used),
        "used_memory_rss": usage.resident,
        "used_memory_rss_human": human(usage.resident),
        "used_memory_peak": peak,
        "used_memory_peak_human": human(peak),
        "used_memory_peak_perc": format!("{:.2}%", percent(used, peak)),
        "used_memory_overhead": usage.overhead,
        "used_memory_startup": usage.startup,
        "used_memory_dataset": usage.dataset,
        "used_memory_dataset_perc": format!("{:.2}%", usage.dataset_percent()),
        "allocator_allocated": used,
        "allocator_active": usage.resident,
        "allocator_resident": usage.resident,
        "total_system_memory": host_bytes,
        "total_system_memory_human": human(host_bytes),
        "used_memory_lua": lua_bytes,
        "used_memory_vm_eval": lua_bytes,
        "used_memory_lua_human": human(lua_bytes as u64),
        "used_memory_scripts_eval": script_bytes,
        "number_of_cached_scripts": scripts,
        "number_of_functions": functions,
        "number_of_libraries": libraries,
        "used_memory_vm_functions": 0,
        "used_memory_vm_total": lua_bytes,
        "used_memory_vm_total_human": human(lua_bytes as u64),
        "used_memory_functions": function_bytes,
        "used_memory_scripts": script_bytes + function_bytes,
        "used_memory_scripts_human": human((script_bytes + function_bytes) as u64),
        "maxmemory": limit,
        "maxmemory_human": human(limit),
        "maxmemory_policy": cx.node.config.get("maxmemory-policy").unwrap_or_default(),
        "request_memory_limit": cx.node.replica.with_keyspace(Keyspace::request_memory_limit).unwrap_or(0),
        "allocator_frag_ratio": format!("{:.2}", usage.fragmentation()),
        "allocator_frag_bytes": unused_bytes,
        "allocator_rss_ratio": "1.00",
        "allocator_rss_bytes": 0,
        "rss_overhead_ratio": "1.00",
        "rss_overhead_bytes": 0,
        "mem_fragmentation_ratio": format!("{:.2}", usage.fragmentation()),
        "mem_fragmentation_bytes": unused_bytes,
        "mem_not_counted_for_evict": cx.node.uncounted_memory() + cx.node.retained_bytes(),
        "mem_replication_backlog": 0,
        "mem_total_replication_buffers": replica_bytes,
        "mem_clients_slaves": replica_bytes,
        "mem_clients_normal": usage.clients,
        "mem_cluster_links": queues.used_by(MemoryUse::Bus),
        "mem_aof_buffer": cx.node.replica.consensus().log().stats().bytes_pending,
        "mem_bookkeeping":
            cx.node.shards.sum(|shard| shard.with_keyspace(Keyspace::bookkeeping_bytes) as u64),
        "mem_speculation_peak": cx.node.speculation_peak_bytes(),
        "mem_allocator": cx.node.process.allocator,
        "active_defrag_running": cx.node.defrag.effort.get(),
        "lazyfree_pending_objects": pending,
        "lazyfreed_objects": cx.node.totals_since_reset().usage.freed,
        "quorate_read_snapshots": cx.node.snapshot_usage().0,
        "quorate_read_snapshots_bytes": cx.node.snapshot_usage().1,
        "quorate_history_oldest_ms": cx.node.history_usage().0.unwrap_or(0),
        "quorate_history_bytes": cx.node.history_usage().1,
        "quorate_pending_writes_bytes": cx.node.shards.sum(|shard| shard.pending_bytes() as u64),
        "quorate_queue_limit": queues.limit(),
        "quorate_queue_bytes": queues.used(),
    );
    for (owner, bytes) in cx.node.memory_by_owner() {
        let _ = write!(out, "mem_{owner}:{bytes}\r\n");
    }
    for part in MemoryUse::ALL {
        let _ = write!(out, "quorate_queue_{}_bytes:{}\r\n", part.name(), queues.used_by(part));
    }
}

fn human(bytes: u64) -> String {
    let units = ["B", "K", "M", "G", "T"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < units.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes}B") } else { format!("{value:.2}{}", units[unit]) }
}

fn persistence(cx: &Cx<'_>, out: &mut String) {
    let log = cx.node.replica.consensus().log().stats();
    let shards = &cx.node.shards;
    let stats = shards.stats();
    let kept_for = shards.all().iter().filter_map(Replica::log_kept).max_by_key(|(_, bytes)| *bytes);
    let last_saves = shards.all().iter().map(Replica::last_snapshot_ms);
    let seconds = |of: fn(&Replica) -> Option<Duration>| {
        shards.all().iter().filter_map(of).max().map_or(-1, |longest| longest.as_secs().cast_signed())
    };
    let last_seconds = seconds(Replica::last_snapshot_duration);
    let has_failed = shards.all().iter().any(|shard| shard.snapshot_failure().is_some());
    let snapshot_status = if has_failed { "err" } else { "ok" };
    lines!(out,
        "loading": u8::from(!cx.node.is_ready()),
        "async_loading": 0,
        "current_cow_peak": 0,
        "current_cow_size": 0,
        "current_cow_size_age": 0,
        "current_fork_perc": "0.00",
        "current_save_keys_processed": 0,
        "current_save_keys_total": 0,
        "rdb_changes_since_last_save": shards.sum(Replica::changes_since_snapshot),
        "rdb_bgsave_in_progress": u8::from(shards.sum(Replica::snapshots_in_progress) > 0),
        "rdb_last_save_time": last_saves.min().unwrap_or_default() / 1000,
        "rdb_last_bgsave_status": snapshot_status,
        "rdb_last_bgsave_time_sec": last_seconds,
        "rdb_current_bgsave_time_sec": seconds(Replica::current_snapshot_duration),
        "rdb_saves": stats.snapshots,
        "rdb_last_cow_size": 0,
        "rdb_last_load_keys_expired": 0,
        "rdb_last_load_keys_loaded": cx.node.counters.keys_loaded.get(),
        "aof_enabled": 1,
        "aof_rewrite_in_progress": 0,
        "aof_rewrite_scheduled": 0,
        "aof_last_rewrite_time_sec": last_seconds,
        "aof_current_rewrite_time_sec": -1,
        "aof_last_bgrewrite_status": snapshot_status,
        "aof_rewrites": stats.snapshots,
        "aof_rewrites_consecutive_failures": 0,
        "aof_last_write_status":
            if cx.node.replica.consensus().log().failed().is_some() { "err" } else { "ok" },
        "aof_last_cow_size": 0,
        "module_fork_in_progress": 0,
        "module_fork_last_cow_size": 0,
        "aof_current_size": log.bytes_on_disk,
        "aof_base_size": shards.sum(Replica::snapshot_bytes),
        "aof_pending_rewrite": 0,
        "aof_buffer_length": log.bytes_pending,
        "aof_pending_bio_fsync": 0,
        "aof_delayed_fsync": 0,
        "quorate_disk_free":
            cx.node.cluster.consensus().disk_space().map_or(-1, |room| room.free.cast_signed()),
        "quorate_writes_refused": u8::from(cx.node.cluster.is_out_of_space()),
        "quorate_log_fsyncs": log.fsyncs,
        "quorate_log_entries_appended": log.appends,
        "quorate_log_bytes_written": log.bytes_written,
        "quorate_log_segments": log.segments,
        "quorate_log_kept_for": kept_for.map_or_else(|| "nobody".to_owned(), |(node, _)| node.to_string()),
        "quorate_log_kept_bytes": kept_for.map_or(0, |(_, bytes)| bytes),
        "quorate_snapshots_written": stats.snapshots,
        "quorate_snapshots_installed": stats.installs,
        "quorate_disk_reserved": cx.node.cluster.consensus().disk_space().map_or(0, |room| room.least),
        "quorate_replay_ms": shards.sum(|shard| shard.replay_time().as_millis() as u64),
    );
    if let Some(progress) = cx.node.cluster.start_progress().filter(|_| !cx.node.is_ready()) {
        lines!(out,
            "loading_loaded_perc": format!("{:.2}", progress.percent()),
            "loading_eta_seconds": progress.time_left().as_secs() + 1,
        );
    }
}

fn stats(cx: &Cx<'_>, out: &mut String) {
    let tracking = cx.node.tracking.counts();
    let c = cx.node.totals_since_reset();
    let stats = c.stats;
    let [auth, command, key, channel] = cx.node.access.acl_log.counts();
    lines!(out,
        "total_connections_received": c.accepted,
        "total_commands_processed": c.commands,
        "instantaneous_ops_per_sec": cx.node.counters.ops_per_second.get(),
        "total_net_input_bytes": c.bytes_in,
        "total_net_output_bytes": c.bytes_out,
        "total_net_repl_input_bytes": 0,
        "total_net_repl_output_bytes": c.replication.bytes_out,
        "instantaneous_input_kbps": kbps(&cx.node.counters.bytes_in_per_second),
        "instantaneous_output_kbps": kbps(&cx.node.counters.bytes_out_per_second),
        "instantaneous_input_repl_kbps": "0.00",
        "instantaneous_output_repl_kbps": "0.00",
        "rejected_connections": c.rejected,
        "sync_full": c.replication.full_syncs,
        "sync_partial_ok": 0,
        "sync_partial_err": c.replication.refused_partial_syncs,
        "expired_subkeys": c.usage.expired_members,
        "expired_keys": c.usage.expired,
        "expired_stale_perc": "0.00",
        "expired_time_cap_reached_count": 0,
        "expire_cycle_cpu_milliseconds": 0,
        "evicted_keys": c.usage.evicted,
        "evicted_clients": cx.node.client_memory.evicted.get() + cx.node.channels.quota.evicted(),
        "total_eviction_exceeded_time": 0,
        "current_eviction_exceeded_time": 0,
        "keyspace_hits": c.usage.hits,
        "keyspace_misses": c.usage.misses,
        "pubsub_channels": cx.node.channels.len(SubscriptionKind::Channel),
        "pubsub_patterns": cx.node.channels.len(SubscriptionKind::Pattern),
        "pubsubshard_channels": cx.node.channels.len(SubscriptionKind::Shard),
        "quorate_messages_dropped_to_nodes": cx.node.replica.publications_dropped(),
        "quorate_messages_dropped_of_entries":
            cx.node.shards.sum(|shard| shard.with_keyspace(Keyspace::events_dropped)),
        "latest_fork_usec": 0,
        "total_forks": 0,
        "migrate_cached_sockets": 0,
        "slave_expires_tracked_keys": 0,
        "active_defrag_hits": cx.node.defrag.moved.get(),
        "active_defrag_misses": cx.node.defrag.kept.get(),
        "active_defrag_key_hits": 0,
        "active_defrag_key_misses": 0,
        "total_active_defrag_time": cx.node.defrag.time.get().as_millis(),
        "current_active_defrag_time": 0,
        "tracking_total_keys": tracking.keys,
        "tracking_total_items": tracking.items,
        "tracking_total_prefixes": tracking.prefixes,
        "unexpected_error_replies": 0,
        "total_error_replies": c.errors,
        "dump_payload_sanitizations": 0,
        "total_reads_processed": 0,
        "total_writes_processed": 0,
        "io_threaded_reads_processed": 0,
        "io_threaded_writes_processed": 0,
        "reply_buffer_shrinks": 0,
        "reply_buffer_expands": 0,
        "eventloop_cycles": 0,
        "eventloop_duration_sum": 0,
        "eventloop_duration_cmd_sum": 0,
        "instantaneous_eventloop_cycles_per_sec": 0,
        "instantaneous_eventloop_duration_usec": 0,
        "acl_access_denied_auth": auth,
        "acl_access_denied_cmd": command,
        "acl_access_denied_key": key,
        "acl_access_denied_channel": channel,
        "quorate_entries_applied": stats.entries,
        "quorate_writes": stats.writes,
        "quorate_reads": stats.reads,
        "quorate_replies_not_applied": stats.not_applied,
        "quorate_replies_unknown": stats.unknown,
        "quorate_replies_overloaded": stats.overloaded + c.overloaded,
        "quorate_leader_changes": stats.leader_changes,
        "quorate_parallel_commands": stats.parallel,
        "quorate_io_thread_reads": c.io_thread_reads,
        "quorate_repairs": c.repairs,
        "quorate_scrubbed_bytes": c.scrubbed_bytes,
        "quorate_content_comparisons": c.content_comparisons,
        "quorate_incomplete_comparisons": c.incomplete_comparisons,
        "quorate_diverged_shards": c.diverged_shards,
    );
}

fn kbps(bytes_per_second: &Cell<u64>) -> String {
    format!("{:.2}", bytes_per_second.get() as f64 / 1024.0)
}

fn cpu(cx: &Cx<'_>, out: &mut String) {
    let (user, system) = cx.node.process.cpu_seconds();
    lines!(out,
        "used_cpu_sys": format!("{system:.6}"),
        "used_cpu_user": format!("{user:.6}"),
        "used_cpu_sys_children": "0.000000",
        "used_cpu_user_children": "0.000000",
    );
}

/// `cluster_enabled:0` keeps client libraries from switching to cluster mode automatically. CLUSTER works
/// regardless.
fn cluster(cx: &Cx<'_>, out: &mut String) {
    lines!(out, "cluster_enabled": u8::from(cx.is_cluster_mode()));
}

fn keyspace(cx: &Cx<'_>, out: &mut String) {
    let (shards, own) = (cx.node.shards.all(), cx.is_cluster_mode().then(|| OwnKeys::of(cx.node)).flatten());
    for db in 0..cx.node.databases() {
        let stats = (0..shards.len()).map(|log| {
            own.as_ref().map_or_else(|| shards[log].stats_of(db), |own| own.stats(cx.node, log, db))
        });
        let (keys, expires) = stats.fold((0, 0), |sum, of| (sum.0 + of.keys, sum.1 + of.expires));
        if keys > 0 {
            let subexpiry: usize = shards.iter().map(|shard| shard.keys_with_expiring_members(db)).sum();
            let _ = write!(
                out,
                "db{db}:keys={keys},expires={expires},avg_ttl={},subexpiry={subexpiry}\r\n",
                mean_ttl_ms(cx, db)
            );
        }
    }
}

/// The mean TTL of the keys that have one, in the logs that this node hosts.
fn mean_ttl_ms(cx: &Cx<'_>, db: usize) -> u128 {
    let (mut sum_ms, mut count) = (0, 0);
    for log in cx.node.shards.all().iter() {
        let (mean_ms, keys) =
            log.with_keyspace(|k| (k.mean_ttl_ms(db, cx.node.now_ms()), k.stats(db).expires));
        sum_ms += u128::from(mean_ms) * keys as u128;
        count += keys as u128;
    }
    sum_ms.checked_div(count).unwrap_or(0)
}
