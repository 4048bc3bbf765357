//! Finds out whether the cluster has changed a key since the fork.
//!
//! A key is compared with its base in the file until the replay writes it. That transaction stores a *stamp*
//! of the result, which takes the place of the base, also in a later run.
//!
//! An equal value is not enough: the node must also show, by keyspace versions, that no client has written or
//! deleted the key since then. A script cannot read versions. So the stamps of one transaction form a
//! *generation*, whose version is that of the hash of stamps. The next transaction stores that version before
//! it changes the hash.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use quorate_data::encodings::EncodingRules;
use quorate_data::{level, rdb};
use quorate_inject::inject;
use quorate_resp::Value;
use quorate_script::Sha;
use xxhash_rust::xxh3::xxh3_64;

use super::{Connection, accepted, send_in_databases, words};
use crate::lost_writes::Words;
use crate::lost_writes::contents::{LOCK_DIGEST, MISSING, digest, preview};
use crate::lost_writes::infer::number;
use crate::lost_writes::scripts::STAMP;
use crate::state::keyspace::is_past;
use crate::state::regions::changeset::to_bytes;
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{Base, Fork};

/// The stamp of a key that stays changed, whatever value it gets.
pub(super) const CHANGED: &[u8] = b"changed";
/// The field with the number of the last generation.
const GENERATION: &[u8] = b"generation";

/// The state of a key at the fork.
#[derive(Clone, Copy)]
pub(super) struct Expected<'a> {
    pub(super) base: Base,
    pub(super) fork: &'a Fork,
}

/// The result of a comparison.
#[derive(Clone)]
pub(super) struct Found {
    /// It is not known to be unchanged.
    pub(super) is_changed: bool,
    /// Its value is known to differ from that at the fork.
    pub(super) differs: bool,
    /// It counts as changed only because the node's record is incomplete: that of deletions, or that of the
    /// time before its region has joined. A later run compares it again.
    pub(super) is_undecided: bool,
    /// Its preview, and why the node cannot tell whether it has changed.
    pub(super) value: String,
}

/// The reply to `QUORATE DIGEST KEY`.
pub(super) struct Versions<'a> {
    /// The versions of different logs cannot be compared.
    log: &'a str,
    /// A lower bound.
    fork: u64,
    /// Upper bounds on the last write of the key, and on the last flush of its database.
    written: u64,
    flushed: u64,
    /// The last write of the key that the node has a record of.
    recorded: u64,
}

impl<'a> Versions<'a> {
    fn query((db, key): (usize, &[u8]), fork: &Fork) -> Words {
        words(&[
            b"QUORATE",
            b"DIGEST",
            b"KEY",
            hex::encode(to_bytes(fork)).as_bytes(),
            db.to_string().as_bytes(),
            key,
        ])
    }

    /// `None` if the node does not know them, or is of release 0.2.0.
    fn parse(reply: &'a Value) -> Option<Self> {
        let [log, fork, written, flushed, recorded] = reply.as_array()? else { return None };
        let [fork, written, flushed, recorded] =
            [fork, written, flushed, recorded].map(|version| Some(version.as_int()? as u64));
        Some(Self {
            log: log.as_str()?,
            fork: fork?,
            written: written?,
            flushed: flushed?,
            recorded: recorded?,
        })
    }

    /// Whether the node can show that no write has touched the key after `version`. A key that seems to have
    /// expired may have been flushed before.
    fn is_untouched_since(&self, version: u64, has_expired: bool) -> bool {
        inject!(ReplayComparesOnlyValues => return true);

        let may_be_flushed = has_expired && self.flushed > version;
        self.written <= version && !may_be_flushed
    }
}

/// What the replay has left in a key.
struct Stamp<'a> {
    /// The reply to PEXPIRETIME.
    expiry: i64,
    sha: &'a str,
    generation: u64,
}

impl<'a> Stamp<'a> {
    fn parse(reply: &'a Value) -> Option<Self> {
        let mut fields = reply.as_str()?.split(' ');
        Some(Self {
            expiry: fields.next()?.parse().ok()?,
            sha: fields.next()?,
            generation: fields.next()?.parse().ok()?,
        })
    }
}

/// The hash of stamps before a transaction.
pub(super) struct Stamps<'a> {
    key: &'a [u8],
    generation: u64,
    /// The log and the version of that generation. Empty if they are unknown.
    position: String,
}

impl<'a> Stamps<'a> {
    pub(super) fn read(cluster: &mut dyn Connection, key: &'a [u8]) -> io::Result<Self> {
        let generation = accepted(cluster.send(vec![words(&[b"HGET", key, GENERATION])])?.remove(0))?;
        let versions = cluster.send(vec![Versions::query((0, key), &Fork::Unknown)])?;
        let position = Versions::parse(&versions[0]).map(|it| format!("{} {}", it.log, it.written));
        Ok(Self {
            key,
            generation: generation.as_bytes().and_then(number).unwrap_or(0),
            position: position.unwrap_or_default(),
        })
    }

    /// The command that must precede any other change of the hash.
    pub(super) fn next_generation(&self) -> Words {
        let next = (self.generation + 1).to_string();
        words(&[
            b"HSET",
            self.key,
            &position_field(self.generation),
            self.position.as_bytes(),
            GENERATION,
            next.as_bytes(),
        ])
    }

    /// The positions of the generations of these stamps.
    fn positions(&self, cluster: &mut dyn Connection, stamps: &[Value]) -> io::Result<BTreeMap<u64, String>> {
        let generations =
            BTreeSet::from_iter(stamps.iter().filter_map(Stamp::parse).map(|stamp| stamp.generation));
        let queries = generations.iter().map(|it| (0, words(&[b"HGET", self.key, &position_field(*it)])));

        let mut positions = BTreeMap::new();
        for (generation, reply) in generations.iter().zip(send_in_databases(cluster, queries)?) {
            positions.insert(*generation, accepted(reply)?.as_str().unwrap_or_default().to_owned());
        }
        positions.insert(self.generation, self.position.clone());
        Ok(positions)
    }
}

fn position_field(generation: u64) -> Vec<u8> {
    format!("position {generation}").into()
}

/// The field of a key's stamp.
pub(super) fn stamp_field((db, key): &DbKey) -> Vec<u8> {
    [format!("{db} ").as_bytes(), key].concat()
}

/// The command that stores the stamp of a key.
pub(super) fn store_stamp(state_key: &[u8], (db, key): &DbKey) -> Words {
    words(&[b"EVAL", STAMP, b"2", state_key, key, db.to_string().as_bytes()])
}

/// Watches keys, and compares them.
pub(super) fn compare(
    cluster: &mut dyn Connection,
    state: &Stamps<'_>,
    keys: &BTreeMap<&DbKey, Expected<'_>>,
    creates_missing: bool,
) -> io::Result<BTreeMap<DbKey, Found>> {
    if keys.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut for_each_key =
        |name: &[u8]| send_in_databases(cluster, keys.keys().map(|(db, key)| (*db, words(&[name, key]))));

    // A write before the WATCH shows in the reads, and a later one aborts the transaction.
    let mut watch: &[u8] = b"WATCH";
    inject!(ReplayDoesNotWatch => watch = b"EXISTS");
    for reply in for_each_key(watch)? {
        accepted(reply)?;
    }

    let payloads = for_each_key(b"DUMP")?;
    let expiries = for_each_key(b"PEXPIRETIME")?;
    let stamps =
        cluster.send(keys.keys().map(|at| words(&[b"HGET", state.key, &stamp_field(at)])).collect())?;
    let positions = state.positions(cluster, &stamps)?;
    // The reads have brought the node's own state up to date.
    let versions =
        cluster.send(keys.iter().map(|((db, key), it)| Versions::query((*db, key), it.fork)).collect())?;
    let now_ms = time_ms(cluster)?;

    let mut found = BTreeMap::new();
    for (index, (at, expected)) in keys.iter().enumerate() {
        let expiry = accepted(expiries[index].clone())?.as_int().unwrap_or(0);
        let (contents, preview) = decode(&payloads[index], expiry.max(0) as u64)?;
        let current = CurrentKey {
            contents,
            preview,
            payload: payloads[index].as_bytes().unwrap_or_default(),
            expiry,
            stamp: accepted(stamps[index].clone())?,
            versions: Versions::parse(&versions[index]),
            now_ms,
        };
        found.insert((*at).clone(), current.compare(expected, &positions, creates_missing));
    }
    Ok(found)
}

/// What the cluster has replied about one key.
struct CurrentKey<'a> {
    contents: Base,
    preview: String,
    /// The reply to DUMP. Empty if there is no payload.
    payload: &'a [u8],
    /// The reply to PEXPIRETIME.
    expiry: i64,
    /// Its field in the hash of stamps: a [`Stamp`], [`CHANGED`] or null.
    stamp: Value,
    versions: Option<Versions<'a>>,
    now_ms: u64,
}

impl CurrentKey<'_> {
    /// Decides whether the key has changed. `positions` are those of [`Stamps::positions`].
    fn compare(
        self,
        expected: &Expected<'_>,
        positions: &BTreeMap<u64, String>,
        creates_missing: bool,
    ) -> Found {
        let mut lacks_deletion = false;
        let is_unchanged = match (&self.versions, Stamp::parse(&self.stamp)) {
            // An equal value alone proves nothing.
            (None, _) => false,
            (Some(versions), Some(stamp)) => {
                self.is_as_stamped(versions, &stamp, &positions[&stamp.generation], expected.fork)
            }
            // An earlier batch has marked it as changed.
            (Some(_), None) if self.stamp.as_bytes().is_some() => false,
            (Some(versions), None) => {
                lacks_deletion = self.is_missing()
                    && !matches!(expected.base, Base::Present { .. })
                    && versions.recorded <= versions.fork;
                (lacks_deletion && creates_missing) || self.is_as_at_fork(versions, expected.base)
            }
        };
        let may_be_new = lacks_deletion && !is_unchanged;
        let differs = !self.has_base(expected.base) && expected.base != Base::Unknown;
        let lacks_fork = matches!(expected.fork, Fork::Region { .. })
            && self.versions.as_ref().is_some_and(|versions| versions.fork == 0);
        // No node takes a key without its base for unchanged.
        let needs_other_region =
            lacks_fork && !is_unchanged && self.has_base(expected.base) && self.stamp.as_bytes().is_none();

        let mut value = self.preview;
        if self.versions.is_none() {
            value.push_str(" (this node cannot tell when it was written)");
        }
        if may_be_new {
            value.push_str(" (no deletion is on record: --create-missing assumes that there was none)");
        }
        if needs_other_region {
            value.push_str(
                " (this node has no record of the fork: replay in a region that has stayed, on a node that \
                 has run since then. Keep the --key-prefix of this run, and first wait until both regions \
                 are connected with no backlog)",
            );
        }
        Found { is_changed: !is_unchanged, differs, is_undecided: may_be_new || needs_other_region, value }
    }

    fn is_missing(&self) -> bool {
        self.contents == Base::Missing
    }

    /// Whether the key is missing, and this expiry time has passed.
    fn has_expired(&self, expiry_ms: u64) -> bool {
        self.is_missing() && is_past(expiry_ms, self.now_ms)
    }

    /// Whether the key has these contents, or they have expired. Only a missing key matches unknown ones.
    fn has_base(&self, base: Base) -> bool {
        match base {
            Base::Unknown | Base::Missing => self.is_missing(),
            Base::Present { expiry_ms, .. } => self.contents == base || self.has_expired(expiry_ms),
        }
    }

    /// Whether a key that the replay has not written is unchanged since the fork.
    fn is_as_at_fork(&self, versions: &Versions<'_>, base: Base) -> bool {
        let may_have_existed = match base {
            Base::Unknown => versions.written > 0,
            Base::Missing => false,
            Base::Present { .. } => true,
        };
        let seems_expired = may_have_existed && self.is_missing();
        self.has_base(base) && versions.is_untouched_since(versions.fork, seems_expired)
    }

    /// Whether a key is unchanged since the replay has written it. `position` has the log and the version of
    /// the stamp's generation.
    fn is_as_stamped(&self, versions: &Versions<'_>, stamp: &Stamp<'_>, position: &str, fork: &Fork) -> bool {
        let has_expired = self.has_expired(stamp.expiry.max(0) as u64);
        let has_contents = stamp.expiry == self.expiry && stamp.sha == Sha::of(self.payload).to_string();

        let is_untouched = match position.split_once(' ') {
            Some((log, version)) if log == versions.log => {
                versions.is_untouched_since(version.parse().unwrap_or(0), has_expired)
            }
            // The stamp is in another log. Without a known fork, the key is one that the replay has created.
            _ => *fork == Fork::Unknown,
        };
        is_untouched && (has_expired || has_contents)
    }
}

/// The time of the cluster, which decides what has expired.
fn time_ms(cluster: &mut dyn Connection) -> io::Result<u64> {
    let time = accepted(cluster.send(vec![words(&[b"TIME"])])?.remove(0))?;
    let [seconds, micros] = [0, 1].map(|at| number::<u64>(time.as_array()?.get(at)?.as_bytes()?));
    Ok(seconds.unwrap_or(0) * 1000 + micros.unwrap_or(0) / 1000)
}

/// The contents and the preview of a key, from its reply to DUMP.
fn decode(reply: &Value, expiry_ms: u64) -> io::Result<(Base, String)> {
    let present = |digest| Base::Present { digest, expiry_ms };
    if let Some(why) = reply.as_error() {
        // DUMP refuses a lock. Any other error says nothing of the key.
        let is_refused = why.starts_with("ERR") || why.starts_with("WRONGTYPE");
        return if is_refused {
            Ok((present(LOCK_DIGEST), format!("not shown ({why})")))
        } else {
            Err(io::Error::other(why))
        };
    }

    let rules = EncodingRules::new([0; 16], |_| None);
    Ok(match reply.as_bytes() {
        None => (Base::Missing, MISSING.into()),
        Some(payload) if rdb::is_queue(payload) => (present(xxh3_64(payload)), "queue".into()),
        Some(payload) => match rdb::restore(payload, &rules, level::behaviour(level::NEWEST)) {
            Ok(value) => (present(digest(&value)), preview(&value, expiry_ms)),
            Err(_) => (Base::Unknown, "of an unknown type".into()),
        },
    })
}
