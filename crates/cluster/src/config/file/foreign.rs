//! Names that Redis 6.2 to 8.8, Valkey 8 to 9.1 or their modules have, and that the tables of parameters and
//! commands lack.
//!
//! A file may use them. Any other unknown name is a typo, and is refused.

use super::super::parameters::{self, PARAMETERS};

/// Aliases of parameters in the table, accepted only in files. `CONFIG GET` lists the names of Redis 7.2.
const ALIASES: &[(&str, &str)] = &[
    ("aof-rewrite-cpulist", "aof_rewrite_cpulist"),
    ("availability-zone", "zone"),
    ("bgsave-cpulist", "bgsave_cpulist"),
    ("bio-cpulist", "bio_cpulist"),
    ("data-dir", "dir"),
    ("primaryauth", "masterauth"),
    ("primaryuser", "masteruser"),
    ("server-cpulist", "server_cpulist"),
];

/// Parameters that are ignored, whatever their value.
const IGNORED: &[&str] = &[
    "active-defrag-cycle-us",
    "aof-load-broken",
    "aof-load-broken-max-size",
    "aof-load-corrupt-tail-max-size",
    "array-slice-size",
    "array-sparse-kmax",
    "array-sparse-kmin",
    "client-default-resp",
    "cluster-announce-client-ipv4",
    "cluster-announce-client-ipv6",
    "cluster-announce-client-port",
    "cluster-announce-client-tls-port",
    "cluster-blacklist-ttl",
    "cluster-compatibility-sample-ratio",
    "cluster-config-save-behavior",
    "cluster-databases",
    "cluster-manual-failover-timeout",
    "cluster-message-gossip-perc",
    "cluster-ping-interval",
    "cluster-slot-migration-handoff-max-lag-bytes",
    "cluster-slot-migration-log-max-len",
    "cluster-slot-migration-max-archived-tasks",
    "cluster-slot-migration-sync-buffer-drain-timeout",
    "cluster-slot-migration-write-pause-timeout",
    "cluster-slot-stats-enabled",
    "debug-context",
    "dual-channel-replication-enabled",
    "enable-debug-assert",
    "events-per-io-thread",
    "extended-redis-compatibility",
    "gopher-enabled",
    "hash-seed",
    "hide-user-data-from-log",
    "import-mode",
    "io-threads-always-active",
    "key-memory-histograms",
    "lazyexpire-nested-arbitrary-keys",
    "list-max-ziplist-entries",
    "list-max-ziplist-value",
    "log-timestamp-format",
    "lookahead",
    "lua-enable-deprecated-api",
    "lua-enable-insecure-api",
    "lua-replicate-commands",
    "min-io-threads-avoid-copy-reply",
    "min-string-size-avoid-copy-reply",
    "min-string-size-avoid-copy-reply-threaded",
    "mptcp",
    "prefetch-batch-max-size",
    "rdb-version-check",
    "rdma-bind",
    "rdma-completion-vector",
    "rdma-port",
    "rdma-rx-size",
    "repl-mptcp",
    "repl-rdb-channel",
    "replica-full-sync-buffer-limit",
    "req-res-logfile",
    "slot-migration-max-failover-repl-bytes",
    "slowlog-entry-max-argc",
    "slowlog-entry-max-string-len",
    "stream-idmp-duration",
    "stream-idmp-maxsize",
    "tls-auto-reload-interval",
];

/// Prefixes of the parameters of the modules that come with Redis 8. Other modules name theirs `MODULE.NAME`.
const MODULE_PREFIXES: &[&str] = &["bf-", "cf-", "search-", "ts-", "vset-"];

/// Lines that are not parameters.
const DIRECTIVES: &[&str] = &["include", "listen", "loadmodule", "rename-command", "user"];

/// Commands, subcommands and ACL categories of other servers. A name that Quorate itself implements has no
/// effect in this list.
const COMMANDS: &str = "@array @cms @tdigest @timeseries @topk arcount ardel ardelrange arget argetrange \
     argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring arscan arseek arset \
     client|capa client|import-source cluster|cancelslotmigrations cluster|flushslot \
     cluster|getslotmigrations cluster|migrateslots cluster|migration cluster|slot-stats cluster|syncslots \
     clusterscan commandlog delex delifeq digest host: hotkeys increx msetex post script|show sflush stralgo \
     trimslots vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim \
     xcfgset xidmprecord";

/// The position in the table of the parameter that a file calls `name`.
pub(super) fn position_of(name: &str) -> Option<usize> {
    let alias = ALIASES.iter().find(|(alias, _)| alias.eq_ignore_ascii_case(name));
    parameters::position_of(alias.map_or(name, |(_, name)| name))
}

/// Whether `name`, which is in lower case and not in the table, is a parameter of another server or of a
/// module.
pub(super) fn is_parameter(name: &str) -> bool {
    let is_of_module = name.contains('.') || MODULE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    // `ts-port` is a typo.
    IGNORED.contains(&name) || is_of_module && closest(name).is_none_or(|(distance, _)| distance > 2)
}

/// The known name that an unknown one is probably a typo of.
pub(super) fn nearest(name: &str) -> Option<&'static str> {
    let is_typo = |(distance, nearest): &(usize, &str)| *distance <= (nearest.len() / 3).max(2);
    closest(name).filter(is_typo).map(|(_, nearest)| nearest)
}

fn closest(name: &str) -> Option<(usize, &'static str)> {
    let name = name.replace('_', "-");
    let aliases = ALIASES.iter().chain(parameters::ALIASES).map(|(alias, _)| *alias);
    let others = IGNORED.iter().chain(DIRECTIVES).copied();
    let all = PARAMETERS.iter().map(|parameter| parameter.name).chain(aliases).chain(others);
    all.map(|known| (strsim::damerau_levenshtein(known, &name), known)).min()
}

/// Whether `name` is a command, a subcommand or an `@category` of another server or of a module.
pub(super) fn is_command(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let container = name.split('|').next().unwrap_or_default();
    container.contains('.') || COMMANDS.split(' ').any(|known| known == name || known == container)
}
