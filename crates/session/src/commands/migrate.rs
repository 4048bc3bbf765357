//! MIGRATE: sends keys to another server and deletes them here.
//!
//! A key is read together with the state's version and sent with RESTORE. After the target replies OK, a
//! transaction that watches the key from that version deletes it (R16). Despite any failure or concurrent
//! write, the key exists here, there or in both places, and only a value that the target has received is
//! deleted. The deletion is the only thing written to the log.
//!
//! `request` parses the arguments, `round` reads a batch of keys, and `target` is the connection to the other
//! server.

mod request;
mod round;
mod target;

use std::collections::VecDeque;
use std::rc::Rc;

use quorate_env::{Instant, timeout_at};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{CommandError, rdb};
use quorate_replica::{Transaction, WatchToken, Watched};

use self::request::Request;
use self::round::{Item, Round};
use self::target::{IOERR_CONNECT, Target};
use crate::connection::Connection;
use crate::node::Node;
use crate::node::call::Call;

/// A round ends with the key that takes it beyond this size.
const ROUND_BYTES: usize = 4 << 20;
/// The maximum number of keys in a round.
const ROUND_KEYS: usize = 256;
/// With REPLACE, how many times in all a key is sent if it keeps changing.
const TRIES: usize = 3;
/// The RDB versions that Redis 7.2 and 7.0 read.
const RDB_VERSION: u16 = 11;
const RDB_VERSION_BEFORE: u16 = 10;
/// The error of a target that supports only an older RDB version.
const TOO_NEW: &str = "DUMP payload version or checksum are wrong";
/// The error of a target that knows the version of a payload, but not its type.
const UNKNOWN_TYPE: &str = "Bad data format";

type Done = Result<(), CommandError>;

/// The result of a successful MIGRATE.
enum Outcome {
    Moved,
    NoKey,
}

/// A key being migrated.
struct Key {
    name: Vec<u8>,
    /// How many times it has been sent.
    sent: usize,
    /// Its expiry time when it was sent, in Unix milliseconds; 0 for none.
    expire_at_ms: u64,
}

pub(super) async fn migrate(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let outcome = execute(&node, &connection, &args).await;
    connection.reply(&mut |reply| match &outcome {
        Ok(Outcome::Moved) => reply.ok(),
        Ok(Outcome::NoKey) => reply.simple("NOKEY"),
        Err(error) => reply.error(error),
    });
}

async fn execute(
    node: &Rc<Node>,
    connection: &Rc<Connection>,
    args: &[Vec<u8>],
) -> Result<Outcome, CommandError> {
    let request = Request::parse(args)?;
    if !request.is_target_allowed(&node.config.migrate_targets()) {
        let (host, port) = (&request.host, &request.port);
        return Err(CommandError::new(format!(
            "ERR MIGRATE may not send keys to {host}:{port}: see migrate-targets"
        )));
    }
    if !any_exists(node, connection.db.get(), &request).await? {
        return Ok(Outcome::NoKey);
    }
    let deadline = Instant::now() + request.timeout;
    let permit = timeout_at(deadline, node.migrations.acquire()).await.map_err(|_| IOERR_CONNECT)?;
    let target = Target::connect(node, &request).await?;
    let names = request.keys.iter().cloned();
    let keys = names.map(|name| Key { name, sent: 0, expire_at_ms: 0 }).collect();
    let migration = Migration {
        node,
        connection,
        request: &request,
        target,
        keys,
        refused: VecDeque::new(),
        rdb_version: RDB_VERSION,
        first_error: None,
    };
    let done = migration.run().await;
    drop(permit);
    done.map(|()| Outcome::Moved)
}

async fn any_exists(node: &Node, db: usize, request: &Request) -> Result<bool, CommandError> {
    let mut line: Vec<&[u8]> = vec![b"EXISTS"];
    line.extend(request.keys.iter().map(Vec::as_slice));
    if line.len() == 1 {
        return Ok(false);
    }
    Ok(Call::read(node.shards.with_key(line[1]), db, &line).answer().await?.bytes != b":0\r\n")
}

struct Migration<'a> {
    node: &'a Rc<Node>,
    connection: &'a Connection,
    request: &'a Request,
    target: Target,
    /// Still to be sent.
    keys: VecDeque<Key>,
    /// Keys whose payload was newer than version 11, and too new for the target. They are tried last, in the
    /// oldest format that holds them.
    refused: VecDeque<Key>,
    /// The RDB version that the target is assumed to support.
    rdb_version: u16,
    /// The error of the first key that could not be moved.
    first_error: Option<CommandError>,
}

impl Migration<'_> {
    async fn run(mut self) -> Done {
        self.target.handshake(self.request).await?;
        while !self.keys.is_empty() {
            let mut round = self.read().await?;
            for item in &round.items {
                self.target.restore(item, round.payload(item), self.request.replace).await?;
            }
            self.target.flush().await?;
            let (taken, broken) = self.outcomes(&mut round).await;
            if !self.request.copy {
                self.delete(taken, round.version).await?;
            }
            broken?;
            if self.keys.is_empty() && !self.refused.is_empty() {
                self.rdb_version = RDB_VERSION_BEFORE;
                self.keys.append(&mut self.refused);
            }
        }
        self.first_error.map_or(Ok(()), Err)
    }

    /// Reads the next keys.
    async fn read(&mut self) -> Result<Round, CommandError> {
        let (rdb_version, bytes) = (self.rdb_version.to_string(), ROUND_BYTES.to_string());
        let mut line: Vec<&[u8]> = vec![b"\0extract", rdb_version.as_bytes(), bytes.as_bytes()];
        // A version belongs to one shard, so a round must not span shards.
        let (shards, names) =
            (&self.node.shards, self.keys.iter().take(ROUND_KEYS).map(|key| key.name.as_slice()));
        line.extend(names.take_while(|name| shards.of(name) == shards.of(&self.keys[0].name)));
        let replica = shards.with_key(line[3]);
        let hides_types = replica.with_keyspace(|keyspace| !keyspace.level().dumps_every_type);
        let answer = Call::read(replica, self.connection.db.get(), &line).answer().await?;
        let now_ms = self.node.now_ms();
        let (mut round, missing) = Round::new(answer, self.rdb_version, &mut self.keys, now_ms);
        for key in missing {
            // A missing key that was never sent is simply skipped.
            if key.sent > 0 && !key.has_expired(now_ms) {
                self.record_error(format!(
                    "ERR {} was deleted here while it was sent: the target has it",
                    key.quoted()
                ));
            }
        }
        self.keep_unmovable(&mut round, hides_types).await?;
        Ok(round)
    }

    /// Removes the keys that cannot be migrated from a round: locks, and queues below cluster version 7.
    ///
    /// Below cluster version 7, `\0extract` returns both as short strings. Its reply can be part of the
    /// digest, so it cannot change there. Instead the node asks for the type of each short string.
    async fn keep_unmovable(&mut self, round: &mut Round, hides_types: bool) -> Done {
        /// The type, the length, the 20 digits of a token, and the footer.
        const DISGUISED_BYTES_MAX: usize = 32;
        let (node, db) = (self.node, self.connection.db.get());
        let ask = |item: &Item| {
            let (payload, name) = (round.payload(item), &item.key.name);
            let is_suspect =
                hides_types && payload.first() == Some(&0) && payload.len() <= DISGUISED_BYTES_MAX;
            is_suspect.then(|| Call::read(node.shards.with_key(name), db, &[b"TYPE", name]))
        };
        let calls: Vec<_> = round.items.iter().map(ask).collect();
        for (mut item, call) in std::mem::take(&mut round.items).into_iter().zip(calls) {
            let answer = match call {
                Some(call) => Some(call.answer().await?),
                None => None,
            };
            match answer.as_ref().map(|answer| &answer.bytes[..]) {
                None | Some(b"+string\r\n") if !round.payload(&item).is_empty() => round.items.push(item),
                None | Some(b"+lock\r\n") => self.record_error(format!(
                    "ERR {} holds a lock, which cannot be migrated: its token is valid only in this cluster",
                    item.key.quoted()
                )),
                Some(b"+queue\r\n") => self.record_error(format!(
                    "ERR {} holds a queue, which cannot be migrated before cluster version 7",
                    item.key.quoted()
                )),
                // The key has changed since it was read.
                Some(_) => {
                    item.key.sent -= 1;
                    self.keys.push_back(item.key);
                }
            }
        }
        Ok(())
    }

    /// Reads the target's replies. Returns the keys that it accepted, and whether all replies arrived.
    async fn outcomes(&mut self, round: &mut Round) -> (Vec<Item>, Done) {
        let mut taken = Vec::new();
        for item in std::mem::take(&mut round.items) {
            let requirement = rdb::requirement(round.payload(&item));
            match self.target.reply().await {
                Ok(Ok(())) => taken.push(item),
                Ok(Err(text)) if text.contains(TOO_NEW) && round.rdb_version > RDB_VERSION_BEFORE => {
                    if requirement.is_some() {
                        self.refused.push_back(item.key);
                    } else {
                        self.rdb_version = RDB_VERSION_BEFORE;
                        self.keys.push_back(item.key);
                    }
                }
                Ok(Err(text)) => {
                    let hint = requirement.filter(|_| text.contains(TOO_NEW) || text.contains(UNKNOWN_TYPE));
                    let hint = hint.map(|hint| format!(" ({hint})")).unwrap_or_default();
                    self.record_error(format!("ERR Target instance replied with error: {text}{hint}"));
                }
                Err(error) => {
                    let error = self.first_error.clone().unwrap_or(error);
                    return (taken, Err(error));
                }
            }
        }
        (taken, Ok(()))
    }

    /// Deletes each key that the target accepted, unless it has changed since it was read.
    async fn delete(&mut self, taken: Vec<Item>, version: u64) -> Done {
        let db = self.connection.db.get();
        let calls: Vec<_> = taken
            .into_iter()
            .map(|item| {
                let mut transaction = Transaction::default();
                if !is_injected(Bug::MigratedUnwatched) {
                    let token = WatchToken { version, existed: true };
                    let name = item.key.name.clone();
                    let bytes = name.len();
                    transaction.watch(Watched::from([((db, name), token)]), bytes);
                }
                transaction.command(db, &[b"DEL", &item.key.name]);
                let replica = self.node.shards.with_key(&item.key.name);
                (item.key, Call::transaction(replica, transaction))
            })
            .collect();
        let mut failed = Ok(());
        for (key, call) in calls {
            match call.answer().await {
                Ok(answer) if answer.bytes.starts_with(b"*1\r\n") => {
                    self.connection.position.written.set(answer.index);
                    self.connection.position.seen.set(answer.index);
                }
                Ok(_) => self.changed(key),
                Err(error) => failed = failed.and(Err(deletion_error(&key, &error))),
            }
        }
        failed
    }

    /// Handles a key that was written or deleted since it was read.
    fn changed(&mut self, key: Key) {
        if key.has_expired(self.node.now_ms()) {
            return;
        }
        if self.request.replace && key.sent < TRIES {
            return self.keys.push_back(key);
        }
        let text = format!(
            "ERR {} changed while it was sent, so it was not deleted here: the target has what it was \
             before. Send it again, with REPLACE",
            key.quoted()
        );
        self.record_error(text);
    }

    fn record_error(&mut self, text: String) {
        self.first_error.get_or_insert_with(|| CommandError::new(text));
    }
}

/// The error for a key that the target has, but whose deletion here failed or has an unknown outcome.
fn deletion_error(key: &Key, error: &CommandError) -> CommandError {
    let text = error.text();
    CommandError::new(format!("{text} (deleting {}, which the target has got)", key.quoted()))
}

impl Key {
    /// Whether the key has expired, on both servers.
    fn has_expired(&self, now_ms: u64) -> bool {
        self.expire_at_ms != 0 && self.expire_at_ms <= now_ms
    }

    /// The name for error messages.
    fn quoted(&self) -> String {
        const SHOWN_MAX: usize = 100;
        let shown = &self.name[..self.name.len().min(SHOWN_MAX)];
        format!("the key '{}'", shown.escape_ascii())
    }
}
