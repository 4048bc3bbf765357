//! Translates a command from a replication stream or an AOF into client commands that have the same effect on
//! Quorate.
//!
//! | module | translates |
//! |---|---|
//! | [`ttls`] | TTLs, which are [postponed](crate::postponed_ttls), and their conditions |
//! | [`streams`] | options that only a primary may send |
//! | [`bitmaps`] | the operators that Redis 8.2 added to BITOP |
//! | [`documents`], [`filters`] | the commands of modules, which a server may execute differently |
//! | [`paths`], [`modules`] | the JSON paths on which servers agree; the keys of an AOF that may differ |
//! | [`lenient`] | malformed commands that a server accepts |

mod bitmaps;
mod documents;
mod filters;
mod lenient;
mod modules;
mod paths;
mod streams;
mod ttls;

use std::borrow::Cow;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use anyhow::ensure;
use quorate_data::rdb::file::payload;
use quorate_keyspace::command::Props;
use quorate_keyspace::{command, keys_of};
use quorate_resp::{ARGS_MAX, Value};

use crate::check::MODULES_NEED_UPGRADE;
use crate::indexes::{Change, Indexes};
use crate::options::Import;
use crate::postponed_ttls::postponed_in;
use crate::progress::{LeftOut, quote_key};
use crate::rdb::{ARRAY, MODULE, unsupported_module};
use crate::recopy::Scope;
use documents::JsonWrite;
use filters::Family;
pub(super) use modules::{Uncertain, is_module_command};

const SKIPPED: &str = "a command for it was skipped";

type Words<'a> = Vec<Cow<'a, [u8]>>;

/// Where translated commands go: the cluster, or the keyspace in which an AOF is replayed.
pub(super) trait Destination {
    /// False if `rename-command` has removed the command.
    fn has(&mut self, name: &[u8]) -> anyhow::Result<bool>;

    /// Executes a write, now or later. If it fails, the destination calls [`Translator::failed`].
    fn push(&mut self, args: &[&[u8]]) -> anyhow::Result<()>;

    /// Executes a read after all writes so far. In the cluster this costs a commit.
    fn query(&mut self, args: &[&[u8]]) -> anyhow::Result<Value>;

    /// Executes an idempotent change of an index or alias after all writes so far.
    fn change_index(&mut self, args: &[&[u8]]) -> anyhow::Result<Value> {
        self.query(args)
    }

    /// Counts a write that is not executed, because its key will be copied again.
    fn omit_write(&mut self) {}

    /// `None` if the keys will be compared with the source.
    fn uncertain(&mut self) -> Option<&mut Uncertain> {
        None
    }
}

/// The options and state for translating the commands of one import.
pub(super) struct Translator<'a> {
    pub(super) options: &'a Import,
    pub(super) left_out: &'a LeftOut,
    /// A field or member may have a TTL that is [too late to be postponed](crate::postponed_ttls::is_late).
    pub(super) has_late_ttls: AtomicBool,
    /// The destination has JSON documents and filters.
    pub(super) has_module_types: bool,
    /// A command for a document or filter has been seen.
    pub(super) has_module_commands: AtomicBool,
}

impl Translator<'_> {
    /// Translates one command and sends the result to `to`. The caller handles SELECT, MULTI and EXEC.
    pub(super) fn translate(&self, args: &[&[u8]], to: &mut impl Destination) -> anyhow::Result<()> {
        let name = args[0][..args[0].len().min(64)].to_ascii_lowercase();
        if let Some(change) = Change::named(&name) {
            return Indexes { call: &mut |args| to.change_index(args), left_out: self.left_out }
                .apply(change, &args[1..]);
        }
        if is_module_command(&name) {
            if !self.has_module_types {
                return self.unsupported(MODULES_NEED_UPGRADE, args.get(1).copied());
            }
            self.has_module_commands.store(true, SeqCst);
        }
        // By name: the source has commands that the table lacks.
        match &name[..] {
            b"ping" | b"replconf" | b"publish" | b"spublish" => return Ok(()),
            b"function" if !self.options.functions => {
                self.left_out.functions();
                return Ok(());
            }
            b"xidmprecord" => {
                self.left_out.record(streams::PRODUCERS, args.get(1).copied());
                return Ok(());
            }
            // SCRIPT matters only for a Redis 6.2 that replicates scripts verbatim, and without it EVALSHA
            // fails visibly.
            b"script" if !to.has(b"SCRIPT")? => return Ok(()),
            _ => {}
        }
        let is_replicated = |command: &&command::Command| {
            // Redis replicates PFCOUNT, which caches its result.
            let is_known_write = command.is_write()
                || command.flags.contains(command::Flags::READONLY | command::Flags::MAY_REPLICATE);
            is_known_write && !command.may_block(args) && !command.has(Props::DEBUG)
        };
        match command::resolve(args).ok().filter(is_replicated) {
            Some(command) => self.translate_known(command.name, args, to),
            None => {
                let kind = format!("the command {}", name.to_ascii_uppercase().escape_ascii());
                if is_module_command(&name) && to.uncertain().is_none() {
                    to.omit_write();
                    self.left_out.defer(&kind, args.get(1).copied());
                    return Ok(());
                }
                if is_module_command(&name) {
                    args.get(1)
                        .zip(to.uncertain())
                        .into_iter()
                        .for_each(|(key, keys)| keys.add(key, SKIPPED));
                }
                self.unsupported(&kind, args.get(1).copied())
            }
        }
    }

    /// `name` is in lower case, and the arity of the command has been checked.
    fn translate_known(&self, name: &str, args: &[&[u8]], to: &mut impl Destination) -> anyhow::Result<()> {
        let mut words: Words<'_> = args.iter().copied().map(Cow::Borrowed).collect();
        // By name: these are differences between servers, and not properties of a command.
        match name {
            "restore" | "restore-asking" => {
                if let Some(kind) = self.unsupported_type(args[3]) {
                    return self.skip_result(&kind, args[1], to);
                }
                self.left_out.check_payload(args[1], args[3]);
                let (value, has_late_ttls) = postponed_in(with_checksum(args[3]));
                self.has_late_ttls.fetch_or(has_late_ttls, SeqCst);
                let ttl = ttls::restore_ttl(args);
                words =
                    vec![word("RESTORE"), args[1].into(), ttl, value.into(), word("REPLACE"), word("ABSTTL")];
            }
            "geosearchstore" if is_by_polygon(args) => {
                return self.skip_result("GEOSEARCHSTORE BYPOLYGON", args[1], to);
            }
            "rename" | "renamenx" | "copy" => {
                to.uncertain().into_iter().for_each(|keys| keys.pass_on(args[1], args[2]));
                // The source key may have been skipped. The old value of the destination must be removed in
                // any case.
                if self.options.skip_unsupported && name != "renamenx" && args[1] != args[2] && args.len() < 5
                {
                    self.send(&[b"DEL", args[2]], to)?;
                }
            }
            "json.set" => return self.write_json(JsonWrite::Set, args, to),
            "json.mset" => return self.write_json(JsonWrite::SetMany, args, to),
            "json.merge" => return self.write_json(JsonWrite::Merge, args, to),
            "json.del" | "json.forget" => return self.write_json(JsonWrite::Delete, args, to),
            "json.clear" => return self.write_json(JsonWrite::Clear, args, to),
            "json.arrtrim" => return self.write_json(JsonWrite::Trim, args, to),
            "json.numincrby" | "json.nummultby" => return self.write_json(JsonWrite::Arithmetic, args, to),
            "json.strappend" => return self.write_json(JsonWrite::AppendText, args, to),
            "json.toggle" | "json.arrappend" | "json.arrinsert" | "json.arrpop" => {
                return self.write_json(JsonWrite::Other, args, to);
            }
            "bf.reserve" => Family::Bloom.check_reservation(args, to),
            "cf.reserve" => Family::Cuckoo.check_reservation(args, to),
            "bf.add" | "bf.madd" => Family::Bloom.check_creation(args[1], &[], to)?,
            "bf.insert" => Family::Bloom.check_creation(args[1], &args[2..], to)?,
            "cf.add" | "cf.addnx" => Family::Cuckoo.check_creation(args[1], &[], to)?,
            "cf.insert" | "cf.insertnx" => Family::Cuckoo.check_creation(args[1], &args[2..], to)?,
            "cf.loadchunk" => to.uncertain().into_iter().for_each(|keys| keys.check_chunk(args[1], args[2])),
            "bitop" => return bitmaps::bitop(args, &mut |args| self.send(args, to)),
            "xadd" => return self.add_or_trim(args, true, to),
            "xtrim" => return self.add_or_trim(args, false, to),
            "xsetid" => self.allow_last_id(args, to)?,
            // Each primary of a Redis Cluster replicates the same library.
            "function|load" if args.len() == 3 => words.insert(2, word("REPLACE")),
            "function|restore" if args.get(3).is_none_or(|policy| is(policy, "append")) => {
                words.truncate(3);
                words.push(word("REPLACE"));
            }
            // Valkey does not check the keyword.
            "hgetdel" | "hpersist" => words[2] = word("FIELDS"),
            // From Redis 7.2 on, only the low 32 bits of the index count.
            "lset" => lenient::map_integer(&mut words, 2, |index| (index as i32).into()),
            "hsetex" => {
                lenient::wrap_field_count(&mut words);
                self.postpone_option_of_members(2, &mut words);
            }
            "hgetex" | "saddex" => self.postpone_option_of_members(1, &mut words),
            "set" => {
                lenient::drop_conflicting_conditions(&mut words);
                ttls::postpone_option(&mut words, 3);
            }
            "getex" | "increx" => ttls::postpone_option(&mut words, 2),
            "msetex" => ttls::postpone_option_after_pairs(&mut words),
            "setex" => words = ttls::set_with_ttl("ex", args),
            "psetex" => words = ttls::set_with_ttl("px", args),
            "expire" => words = ttls::expire("ex", args),
            "pexpire" => words = ttls::expire("px", args),
            "expireat" => words = ttls::expire("exat", args),
            "pexpireat" => words = ttls::expire("pxat", args),
            "hexpire" | "sexpire" | "zexpire" => return self.expire_members("ex", args, to),
            "hpexpire" | "spexpire" | "zpexpire" => return self.expire_members("px", args, to),
            "hexpireat" | "sexpireat" | "zexpireat" => return self.expire_members("exat", args, to),
            "hpexpireat" | "spexpireat" | "zpexpireat" => return self.expire_members("pxat", args, to),
            _ => {}
        }
        self.send(&words.iter().map(|word| &**word).collect::<Vec<_>>(), to)
    }

    /// Describes the type of a payload if the destination lacks it.
    fn unsupported_type(&self, payload: &[u8]) -> Option<String> {
        match payload {
            [ARRAY, ..] => Some("arrays".to_owned()),
            [MODULE, value @ ..] => unsupported_module(value)
                .or_else(|| (!self.has_module_types).then(|| MODULES_NEED_UPGRADE.to_owned())),
            _ => None,
        }
    }

    /// Sends a translated command. Substitutes a synonym if the command is disabled, and splits it if it has
    /// too many arguments.
    fn send(&self, args: &[&[u8]], to: &mut impl Destination) -> anyhow::Result<()> {
        let mut name = args[0];
        if !to.has(name)? {
            // By name: the destination may have disabled one of the two.
            let synonym = [("del", "UNLINK"), ("unlink", "DEL")].into_iter().find(|(old, _)| is(name, old));
            match synonym {
                Some((_, synonym)) if to.has(synonym.as_bytes())? => name = synonym.as_bytes(),
                _ => {
                    let kind = format!(
                        "the command {} (see rename-command)",
                        name.to_ascii_uppercase().escape_ascii()
                    );
                    return self.unsupported(&kind, keys_of(args).next());
                }
            }
        }
        let (head, elements) = args.split_at(split_point(args).unwrap_or(args.len()));
        if elements.is_empty() {
            return to.push(&[&[name], &head[1..]].concat());
        }
        elements.chunks(ARGS_MAX / 2).try_for_each(|chunk| to.push(&[&[name], &head[1..], chunk].concat()))
    }

    /// Stops the import or, with `--skip-unsupported`, reports what is skipped.
    pub(super) fn unsupported(&self, kind: &str, key: Option<&[u8]>) -> anyhow::Result<()> {
        self.left_out.unsupported(self.options.skip_unsupported, kind, key)
    }

    /// Like [`Self::unsupported`] for a command that replaces `key`. Also deletes the old value.
    fn skip_result(&self, kind: &str, key: &[u8], to: &mut impl Destination) -> anyhow::Result<()> {
        self.unsupported(kind, Some(key))?;
        self.send(&[b"DEL", key], to)
    }

    /// Handles a failed command of a running source. Returns the keys that the cut-over must check because of
    /// it.
    pub(super) fn failed_with_source(&self, args: &[&[u8]], error: &str) -> anyhow::Result<Option<Scope>> {
        let key = keys_of(args).next();
        if key.is_none() || !is_about_command(error) || is_harmless(error) {
            return self.failed(args, error).map(|()| None);
        }

        let name = args[0].to_ascii_uppercase();
        self.left_out
            .defer(&format!("the command {} where it fails with \"{error}\"", name.escape_ascii()), key);
        Ok(Some(if is_module_command(&name) { Scope::Modules } else { Scope::AllKeys }))
    }

    /// Decides whether a failed command is skipped, if its keys cannot be copied again.
    pub(super) fn failed(&self, args: &[&[u8]], error: &str) -> anyhow::Result<()> {
        if is_harmless(error) {
            return Ok(());
        }
        let (name, key) = (args[0].to_ascii_uppercase(), keys_of(args).next());
        let name = name.escape_ascii();
        let may_skip = is_about_command(error);
        ensure!(
            may_skip && self.options.skip_unsupported,
            "{name} {} has failed: {}{}",
            quote_key(key.unwrap_or_default()),
            error.trim_end_matches('.'),
            if may_skip { ". Use --skip-unsupported to skip it" } else { "" }
        );
        self.left_out.record(&format!("the command {name} where it fails with \"{error}\""), key);
        keys_of(args).for_each(|key| self.left_out.changed(key, SKIPPED));
        Ok(())
    }
}

/// Whether another primary has deleted that library, or the source has replicated a BF.ADD that failed there
/// too.
fn is_harmless(error: &str) -> bool {
    matches!(error, "ERR Library not found" | "ERR non scaling filter is full")
}

/// Whether a command may have an option that Quorate lacks, or need a key that was skipped. False for errors
/// about the state of the cluster, such as OOM and NOPERM.
fn is_about_command(error: &str) -> bool {
    let code = error.split(' ').next().unwrap_or_default();
    // Many errors of the modules have no code.
    code.contains(char::is_lowercase)
        || matches!(code, "ERR" | "WRONGTYPE" | "NOGROUP" | "BUSYGROUP" | "NOSCRIPT" | "INVALIDOBJ")
}

fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

fn word(text: &'static str) -> Cow<'static, [u8]> {
    Cow::Borrowed(text.as_bytes())
}

fn is_by_polygon(args: &[&[u8]]) -> bool {
    args[2..].windows(2).any(|pair| is(pair[1], "bypolygon") && !is(pair[0], "frommember"))
}

/// For a command with more arguments than Quorate accepts, returns the index of its first element if the
/// elements can be split over several commands.
fn split_point(args: &[&[u8]]) -> Option<usize> {
    if args.len() <= ARGS_MAX {
        return None;
    }
    // By name: only an import splits a command, and an omitted one fails visibly.
    match &args[0].to_ascii_lowercase()[..] {
        b"del" | b"unlink" | b"mset" => Some(1),
        b"lpush" | b"rpush" | b"lpushx" | b"rpushx" | b"sadd" | b"srem" | b"hset" | b"hmset" | b"hdel"
        | b"zrem" | b"pfadd" | b"xdel" => Some(2),
        b"xack" => Some(3),
        b"zadd" => {
            (2..args.len()).find(|at| !["nx", "xx", "gt", "lt", "ch"].iter().any(|flag| is(args[*at], flag)))
        }
        _ => None,
    }
}

/// Computes the checksum of a `RESTORE` payload if the primary has left it zero.
fn with_checksum(sent: &[u8]) -> Vec<u8> {
    match sent.strip_suffix(&[0; 8]) {
        Some([kind, value @ .., low, high]) => payload(*kind, value, u16::from_le_bytes([*low, *high])),
        _ => sent.to_vec(),
    }
}
