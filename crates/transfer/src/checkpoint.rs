//! The checkpoint of an import. It is stored in a key of the cluster, and updated in the same transaction as
//! the imported commands.
//!
//! That transaction watches the key. After a lost reply, the importer reads the key to learn whether the
//! transaction committed, and a delayed duplicate has no effect. Another importer takes over by writing its
//! own run ID to the key. Other changes watch the key too, so that a stalled node cannot apply them later.
//! A change that cannot run in a transaction is noted in the key, and blocks a takeover until its reply.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, PoisonError, RwLock};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use quorate_client::Client;
use quorate_resp::Value;
use serde::{Deserialize, Serialize};

use crate::connection::{Commands, Connection, check_reply, check_transient};
use crate::options::Import;
use crate::progress::print_line;

/// A hash in database 0, with the fields `run` and `state`.
pub(crate) const KEY: &[u8] = quorate_keyspace::IMPORT_KEY;
/// After this many aborted attempts, a takeover first stops the running importer.
const WATCHED_TAKEOVERS: u64 = 20;
/// How long a takeover waits for the running importer to record the reply to an unguarded change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
#[error("another `quorate import` has taken over")]
pub(crate) struct TakenOver;

/// A position in the replication stream of a primary.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) id: String,
    pub(crate) offset: u64,
    pub(crate) db: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    pub(crate) source: String,
    pub(crate) is_live: bool,
    /// Incremented by every commit, so that no two states are equal.
    step: u64,
    /// For a file: all keys before this offset are imported.
    pub(crate) offset: u64,
    /// For a live source: the position of each primary, by its slot ranges. `None` if its full sync is
    /// incomplete.
    pub(crate) positions: BTreeMap<String, Option<Position>>,
    /// The names of the imported ACL users.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) users: BTreeSet<String>,
    /// Replication has ended, and only the TTLs remain to be restored.
    pub(crate) is_finishing: bool,
    /// A live import that has not started a full sync yet. It does not block another import.
    pub(crate) is_untouched: bool,
    /// See [`Translator`](crate::translate::Translator).
    pub(crate) has_late_ttls: bool,
    /// Commands for documents or filters have been replicated, so the cut-over must [check these
    /// keys](crate::recopy).
    pub(crate) has_module_commands: bool,
    /// Another command has failed in the cluster. Later commands may have passed the difference on, so the
    /// cut-over must check all keys.
    pub(crate) has_failed_commands: bool,
    /// This state was committed together with replicated commands. If it is the last one of a run, that run
    /// may not have seen their replies.
    pub(crate) awaits_replies: bool,
    /// A command may have failed unnoticed, so the cut-over must compare all keys.
    pub(crate) has_lost_replies: bool,
    /// The name of a command that may have been sent outside a transaction, and has no reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    unguarded: Option<String>,
}

impl State {
    /// Fails while a stalled node may hold a change that the checkpoint cannot abort.
    fn check_settled(&self) -> anyhow::Result<()> {
        let Some(name) = &self.unguarded else { return Ok(()) };
        bail!(
            "an importer has sent {} and has no reply. A stalled node may still apply it over a newer \
             change. Stop that importer, check that all nodes of all regions respond, and then add \
             --nodes-checked",
            name.escape_debug()
        )
    }
}

/// Watches the key at a moment when it notes no unguarded change. A running importer can record the reply to
/// one only while it owns the key, so a takeover in the middle would stop both importers.
fn watch_settled(client: &mut Client) -> anyhow::Result<()> {
    let mut look = Commands::in_db(0);
    look.push(&[b"UNWATCH"]);
    look.push(&[b"WATCH", KEY]);
    look.push(&[b"HGET", KEY, b"state"]);

    let mut waits_since = None;
    loop {
        let state = look.send(client)?[3].as_bytes().map(parse).transpose()?.unwrap_or_default();
        if state.unguarded.is_none() {
            return Ok(());
        }

        let since = waits_since.get_or_insert_with(|| {
            print_line("waiting for the reply to a change of another importer");
            Instant::now()
        });
        if since.elapsed() >= SETTLE_TIMEOUT {
            return state.check_settled();
        }
        sleep(SETTLE_POLL_INTERVAL);
    }
}

/// The checkpoint of this run, and the connection that commits it.
pub(crate) struct Checkpoint {
    pub(crate) conn: Connection,
    pub(crate) run: String,
    /// Changes to it are written with the next commit.
    pub(crate) state: State,
    /// The serialized state that is currently in the key.
    written: Option<Vec<u8>>,
    /// See [`Connection::delete_command`].
    pub(crate) delete: &'static [u8],
    /// The batches of a [loader](crate::loader) share this lock while they watch the key. A commit for
    /// another primary would otherwise abort them, again and again.
    pub(crate) key_lock: Arc<RwLock<()>>,
}

impl Checkpoint {
    /// Returns the state of an unfinished import, if there is one.
    pub(crate) fn load(conn: &mut Connection) -> anyhow::Result<Option<State>> {
        conn.call(0, &[b"HGET", KEY, b"state"])?.as_bytes().map(parse).transpose()
    }

    /// Resumes the import of this source, or starts a new one. A new import needs an empty cluster unless
    /// `--merge` is given.
    pub(crate) fn begin(
        mut conn: Connection,
        source: &str,
        is_live: bool,
        command: &Import,
    ) -> anyhow::Result<Self> {
        let anew = command.anew;
        let check = |conn: &mut Connection| {
            let unfinished = Self::load(conn)?.filter(|old| !old.is_untouched);
            if let Some(old) = &unfinished {
                let is_same_kind = old.is_live == is_live;
                let or_anew = if is_same_kind { "restart it with --anew, or " } else { "" };
                ensure!(
                    is_same_kind && (old.source == source || anew),
                    "the import of {} is not finished. Resume it, or {or_anew}end it with --finish",
                    old.source
                );
            } else if !command.merge {
                check_empty(conn, is_live)?;
            }
            Ok(unfinished.is_some())
        };
        let resumes = check(&mut conn)?;

        let mut checkpoint = Self::take_over(conn, command)?;
        // Another importer may have run since the check. Clients may use the cluster by now, and a full sync
        // would delete their writes.
        if resumes && checkpoint.written.is_none() {
            checkpoint.end()?;
            bail!("another `quorate import` has just finished the import, and nothing was written");
        }
        if let Err(error) = check(&mut checkpoint.conn) {
            if checkpoint.written.is_none() {
                checkpoint.end()?;
            }
            return Err(error);
        }

        if anew || checkpoint.state.source != source {
            let is_untouched = is_live && (checkpoint.written.is_none() || checkpoint.state.is_untouched);
            let State { step, users, .. } = checkpoint.state;
            checkpoint.state =
                State { source: source.to_owned(), is_live, is_untouched, step, users, ..State::default() };
            checkpoint.save()?;
        }
        Ok(checkpoint)
    }

    pub(crate) fn take_over(mut conn: Connection, command: &Import) -> anyhow::Result<Self> {
        let run = format!("{:016x}{:x}", fastrand::u64(..), std::process::id());
        let delete = conn.delete_command()?;
        conn.with_retries(|client| {
            for attempt in 1_u64.. {
                if command.nodes_checked {
                    watch(client)?;
                } else {
                    watch_settled(client)?;
                }
                let reply = transact(client, &[b"HSET", KEY, b"run", run.as_bytes()])?;
                if !reply.is_null() {
                    return check_exec(&reply);
                }

                // The commits of a busy importer could abort every attempt. FXX cannot create the key. If the
                // command is refused, the attempts simply go on.
                if attempt >= WATCHED_TAKEOVERS {
                    let stop: &[&[u8]] = &[b"HSETEX", KEY, b"FXX", b"FIELDS", b"1", b"run", run.as_bytes()];
                    check_transient(&client.call(stop)?)?;
                }
            }
            bail!("the key quorate:import keeps changing")
        })?;

        let written = conn.call(0, &[b"HGET", KEY, b"state"])?.as_bytes().map(<[u8]>::to_vec);
        let mut state: State = written.as_deref().map(parse).transpose()?.unwrap_or_default();
        if command.nodes_checked {
            state.unguarded = None;
        }
        state.check_settled()?;

        state.has_lost_replies |= std::mem::take(&mut state.awaits_replies);
        Ok(Self { conn, run, state, written, delete, key_lock: Arc::default() })
    }

    pub(crate) fn save(&mut self) -> anyhow::Result<()> {
        self.commit(&Commands::default()).map(drop)
    }

    /// Like [`Self::commit`] for replicated commands, which may fail. It records whether their replies were
    /// lost.
    pub(crate) fn commit_replicated(&mut self, commands: &Commands) -> anyhow::Result<Vec<Value>> {
        // The first command only selects a database.
        self.state.awaits_replies = commands.count > 1;
        let replies = self.commit(commands);
        let has_replies = replies.as_ref().is_ok_and(|replies| !replies.is_empty());
        self.state.has_lost_replies |= self.state.awaits_replies && !has_replies;
        replies
    }

    /// Records that this run has examined all replies, so that the next run need not suspect them.
    pub(crate) fn confirm_replies(&mut self) -> anyhow::Result<()> {
        if std::mem::take(&mut self.state.awaits_replies) { self.save() } else { Ok(()) }
    }

    /// Executes `commands` exactly once, starting in database 0, and writes the state in the same
    /// transaction. Returns their replies, or an empty list if the replies were lost.
    pub(crate) fn commit(&mut self, commands: &Commands) -> anyhow::Result<Vec<Value>> {
        // A client may have written any number into the key.
        self.state.step = self.state.step.wrapping_add(1);
        let new = serde_json::to_vec(&self.state)?;
        let (mut look, mut head, mut tail) = (Commands::in_db(0), Commands::default(), Commands::in_db(0));
        look.push(&[b"WATCH", KEY]);
        look.push(&[b"HGET", KEY, b"run"]);
        look.push(&[b"HGET", KEY, b"state"]);
        head.push(&[b"MULTI"]);
        // Delete the key first, or a SWAPDB among the commands would move it to another database.
        head.push(&[self.delete, KEY]);
        tail.push(&[b"HSET", KEY, b"run", self.run.as_bytes(), b"state", &new]);
        tail.push(&[b"EXEC"]);
        let _exclusive = self.key_lock.write().unwrap_or_else(PoisonError::into_inner);
        let done = self.conn.with_retries(|client| {
            let seen = look.send(client)?;
            check_run(&seen[2], &self.run)?;
            if seen[3].as_bytes() == Some(&new) {
                client.call(&["UNWATCH"])?;
                return Ok(Vec::new());
            }
            ensure!(
                seen[3].as_bytes() == self.written.as_deref(),
                "the key quorate:import was modified by another client"
            );
            match commands.send_transaction(&head, &tail, client)? {
                Value::Array(replies) => Ok(replies.into_iter().skip(1).take(commands.count).collect()),
                _ => bail!(io::Error::other("the key quorate:import has changed")),
            }
        });
        // Also after an error: if this commit did not take effect, later commits must fail, because their
        // state would cover these commands.
        self.written = Some(new);
        // Retries are exhausted. Flatten the error, so that callers do not retry it as an I/O error.
        done.map_err(|error| if error.is::<TakenOver>() { error } else { anyhow::anyhow!("{error:#}") })
    }

    /// Executes an idempotent command that the cluster may refuse, such as a change of a user or an index.
    /// Returns an error reply as a value.
    pub(crate) fn execute(&mut self, db: u64, args: &[&[u8]]) -> anyhow::Result<Value> {
        let reply = self.conn.with_retries(|client| {
            check_run(&watch(client)?, &self.run)?;
            Commands::in_db(db).send(client)?;
            let reply = match transact(client, args)? {
                Value::Array(mut replies) => replies.pop().context("no reply")?,
                // The transaction was refused. An active-active region, for example, cannot forward it to the
                // primary region. The command then runs alone, or gives its own error.
                Value::Error(_) => return Ok(None),
                _ => bail!(io::Error::other("the key quorate:import has changed")),
            };
            check_transient(&reply)?;
            Ok(Some(reply))
        })?;
        let reply = match reply {
            Some(reply) => reply,
            None => self.execute_unguarded(db, args)?,
        };

        // This aborts an earlier attempt that a stalled node still holds.
        self.save()?;
        Ok(reply)
    }

    /// Executes a command outside a transaction. The checkpoint names it first, so that other importers know
    /// of it even if this one is killed.
    fn execute_unguarded(&mut self, db: u64, args: &[&[u8]]) -> anyhow::Result<Value> {
        self.state.check_settled()?;
        self.state.unguarded = Some(String::from_utf8_lossy(args[0]).into_owned());
        self.save()?;

        let mut before = Commands::in_db(0);
        before.push(&[b"HGET", KEY, b"run"]);
        before.select(db);
        let mut is_unknown = false;
        let reply = self.conn.with_retries(|client| {
            check_run(&before.send(client)?[1], &self.run)?;
            let reply = call_unguarded(client, args).inspect_err(|_| is_unknown = true)?;
            check_transient(&reply)?;
            Ok(reply)
        });
        if is_unknown {
            return reply;
        }

        // Each attempt has its reply, so no node holds one. After a success, the caller saves that.
        self.state.unguarded = None;
        if reply.is_err()
            && let Err(error) = self.save()
        {
            print_line(format!("cannot record that the change was not applied: {error:#}"));
        }
        reply
    }

    /// Deletes the checkpoint, if this run still owns it.
    pub(crate) fn end(&mut self) -> anyhow::Result<()> {
        self.state.check_settled()?;

        let mut was_sent = false;
        self.conn.with_retries(|client| {
            let owner = watch(client)?;
            if was_sent && owner.is_null() {
                return check_reply(&client.call(&["UNWATCH"])?);
            }
            check_run(&owner, &self.run)?;

            was_sent = true;
            let reply = transact(client, &[self.delete, KEY])?;
            ensure!(!reply.is_null(), io::Error::other("the key quorate:import has changed"));
            check_exec(&reply)
        })
    }
}

/// Selects database 0 and watches the checkpoint. Returns the run ID in it.
fn watch(client: &mut Client) -> anyhow::Result<Value> {
    let mut commands = Commands::in_db(0);
    commands.push(&[b"WATCH", KEY]);
    commands.push(&[b"HGET", KEY, b"run"]);
    commands.send(client)?.pop().context("no reply")
}

/// Sends one command as a transaction, and returns the reply to EXEC. That may be a permanent error.
fn transact(client: &mut Client, args: &[&[u8]]) -> anyhow::Result<Value> {
    // Not pipelined: if MULTI were refused, the command would be executed.
    check_reply(&client.call(&["MULTI"])?)?;
    let mut commands = Commands::default();
    commands.push(args);
    commands.push(&[b"EXEC"]);
    let mut replies = client.exchange(&[&commands.bytes], commands.count)?;
    replies.iter().try_for_each(check_transient)?;
    replies.pop().context("no reply")
}

/// Sends a command outside a transaction. An unknown outcome is a permanent error: after a retry the import
/// could succeed, and a stalled node could then apply the first attempt over a newer change.
fn call_unguarded(client: &mut Client, args: &[&[u8]]) -> anyhow::Result<Value> {
    let cause = match client.call(args) {
        Ok(Value::Error(text)) if text.starts_with("UNKNOWN") => text,
        Ok(reply) => return Ok(reply),
        Err(error) => format!("{error:#}"),
    };
    bail!(
        "the outcome of {} is unknown ({cause}). A stalled node may still apply it: check that all nodes \
         respond, and then run the import again with --nodes-checked",
        String::from_utf8_lossy(args[0])
    )
}

/// Fails if a transaction was refused, or if one of its commands has failed.
fn check_exec(reply: &Value) -> anyhow::Result<()> {
    check_reply(reply)?;
    reply.as_array().unwrap_or_default().iter().try_for_each(check_reply)
}

/// Fails if the cluster has any key but the checkpoint.
fn check_empty(conn: &mut Connection, is_live: bool) -> anyhow::Result<()> {
    let own = conn.call(0, &[b"EXISTS", KEY])?.as_int().unwrap_or(0).cast_unsigned();
    let keys = conn.databases()?.values().sum::<u64>().saturating_sub(own);
    let way = if is_live {
        "An import from a running server needs an empty one"
    } else {
        "Use --merge to import into it anyway"
    };
    ensure!(keys == 0, "the cluster has {keys} keys, and nothing was written. {way}");
    Ok(())
}

fn parse(bytes: &[u8]) -> anyhow::Result<State> {
    serde_json::from_slice(bytes).context("the key quorate:import was not written by an import")
}

/// Fails unless this run still owns the import.
pub(crate) fn check_owner(conn: &mut Connection, run: &str) -> anyhow::Result<()> {
    check_run(&conn.call(0, &[b"HGET", KEY, b"run"])?, run)
}

pub(crate) fn check_run(found: &Value, run: &str) -> anyhow::Result<()> {
    let found = found.as_str().context(
        "the key quorate:import is gone: the import was finished, or the key was deleted or evicted",
    )?;
    ensure!(found == run, TakenOver);
    Ok(())
}
