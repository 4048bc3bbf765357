//! A client connection that reconnects and retries. It survives a server restart and, with Quorate, the loss
//! of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use quorate_client::login::Login;
use quorate_client::{Client, admin};
use quorate_resp::{Decoder, Limits, Value, encode_command};

use crate::endpoint::fields;
use crate::progress::print_line;

const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an operation is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The codes of transient errors.
const TRANSIENT_ERRORS: [&str; 7] =
    ["CLUSTERDOWN", "UNKNOWN", "TRYAGAIN", "LOADING", "NOREPLICAS", "FORGOTTEN", "BUSY"];

/// A pipeline of RESP-encoded commands.
#[derive(Default)]
pub(crate) struct Commands {
    pub(crate) bytes: Vec<u8>,
    pub(crate) count: usize,
}

impl Commands {
    pub(crate) fn in_db(db: u64) -> Self {
        let mut commands = Self::default();
        commands.select(db);
        commands
    }

    pub(crate) fn select(&mut self, db: u64) {
        self.push(&[b"SELECT", db.to_string().as_bytes()]);
    }

    pub(crate) fn push(&mut self, args: &[&[u8]]) {
        encode_command(&mut self.bytes, args);
        self.count += 1;
    }

    pub(crate) fn append(&mut self, other: &mut Self) {
        self.bytes.append(&mut other.bytes);
        self.count += std::mem::take(&mut other.count);
    }

    /// Calls `each` with every command that has failed, and its error.
    pub(crate) fn for_each_error(
        &self,
        replies: &[Value],
        mut each: impl FnMut(&[&[u8]], &str) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Some(last) = replies.iter().rposition(|reply| reply.as_error().is_some()) else { return Ok(()) };
        let mut decoder = Decoder::new(Limits::default());
        decoder.feed(&self.bytes);
        for reply in &replies[..=last] {
            let request = decoder.next()?.context("there are more replies than commands")?;
            if let Some(error) = reply.as_error() {
                each(&request.iter().collect::<Vec<_>>(), error)?;
            }
        }
        Ok(())
    }

    /// Sends the commands and returns their replies. Any error reply is an error.
    pub(crate) fn send(&self, client: &mut Client) -> anyhow::Result<Vec<Value>> {
        let replies = client.exchange(&[&self.bytes], self.count)?;
        replies.iter().try_for_each(check_reply)?;
        Ok(replies)
    }

    /// Sends the commands between `head`, which contains MULTI, and `tail`, which ends with EXEC. Returns the
    /// reply to EXEC.
    pub(crate) fn send_transaction(
        &self,
        head: &Self,
        tail: &Self,
        client: &mut Client,
    ) -> anyhow::Result<Value> {
        let count = head.count + self.count + tail.count;
        let mut replies = client.exchange(&[&head.bytes, &self.bytes, &tail.bytes], count)?;
        replies.iter().try_for_each(check_reply)?;
        replies.pop().context("no reply")
    }
}

/// Converts a transient error reply into an I/O error, which [`Connection::with_retries`] retries.
pub(crate) fn check_transient(reply: &Value) -> io::Result<()> {
    let Some(text) = reply.as_error() else { return Ok(()) };
    let reason = text.trim_start_matches("EXECABORT Transaction discarded because of: ");
    let is_transient = reason.split(' ').next().is_some_and(|word| TRANSIENT_ERRORS.contains(&word));
    if is_transient { Err(io::Error::other(text.to_owned())) } else { Ok(()) }
}

/// Converts any error reply into an error.
pub(crate) fn check_reply(reply: &Value) -> anyhow::Result<()> {
    check_transient(reply)?;
    reply.as_error().map_or(Ok(()), |text| bail!("{text}"))
}

/// Looks up a field in a reply that alternates names and values.
pub(crate) fn field<'a>(reply: &'a Value, name: &str) -> Option<&'a Value> {
    let pairs = reply.as_array()?.as_chunks().0;
    pairs.iter().find(|[key, _]| key.as_str() == Some(name)).map(|[_, value]| value)
}

/// Whether the server lets this connection use a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Allowed,
    /// The ACL rules of the user forbid it.
    Denied,
    /// The server lacks it, or `rename-command` has removed the name.
    Unknown,
}

/// A connection to a server, or to any node of a Quorate cluster.
pub(crate) struct Connection {
    login: Login,
    /// The addresses to try. The first one is in use.
    addrs: Vec<String>,
    /// The cluster ID, if the server is Quorate.
    cluster: Option<String>,
    client: Option<Client>,
    /// Results of [`Self::access`].
    commands: BTreeMap<Vec<u8>, Access>,
}

impl Connection {
    /// Connects without retrying, so that a wrong address or password is reported immediately.
    pub(crate) fn open(addr: &str, login: &Login) -> anyhow::Result<Self> {
        let mut client = login.connect(addr, REPLY_TIMEOUT)?;
        client.expect(&["PING"]).with_context(|| addr.to_owned())?;
        admin::disable_redirects(&mut client).with_context(|| addr.to_owned())?;
        let (cluster, mut addrs) = (cluster_id(&mut client)?, vec![addr.to_owned()]);
        if cluster.is_some() {
            let members = admin::members(&mut client).unwrap_or_default().into_iter();
            addrs.extend(members.filter(|m| m.role != "witness" && m.addr != addr).map(|m| m.addr));
        }
        Ok(Self { login: login.clone(), addrs, cluster, client: Some(client), commands: BTreeMap::new() })
    }

    /// Returns a second connection to the same server or cluster. It connects on first use.
    pub(crate) fn duplicate(&self) -> Self {
        Self {
            login: self.login.clone(),
            addrs: self.addrs.clone(),
            cluster: self.cluster.clone(),
            client: None,
            commands: self.commands.clone(),
        }
    }

    pub(crate) fn is_quorate(&self) -> bool {
        self.cluster.is_some()
    }

    pub(crate) fn addrs(&self) -> &[String] {
        &self.addrs
    }

    fn connect(&self) -> anyhow::Result<Client> {
        let mut client = self.login.connect(&self.addrs[0], REPLY_TIMEOUT)?;
        // From this host, the address that a member announces may lead to a different server.
        if cluster_id(&mut client)? != self.cluster {
            bail!(io::Error::other("it does not serve the same cluster"));
        }
        admin::disable_redirects(&mut client)?;
        Ok(client)
    }

    /// Runs `work`, and retries it on a new connection while it fails with an I/O error. Each failed attempt
    /// may have taken effect.
    pub(crate) fn with_retries<T>(
        &mut self,
        mut work: impl FnMut(&mut Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut since = None;
        loop {
            let client = self.client.take().map_or_else(|| self.connect(), Ok);
            let error = match client.and_then(|mut client| Ok((work(&mut client)?, client))) {
                Ok((done, client)) => {
                    self.client = Some(client);
                    return Ok(done);
                }
                Err(error) => error.context(self.addrs[0].clone()),
            };
            let is_transient =
                error.downcast_ref::<io::Error>().is_some_and(|e| e.kind() != io::ErrorKind::InvalidData);
            if !is_transient || since.is_some_and(|since: Instant| since.elapsed() > RETRY_TIMEOUT) {
                return Err(error);
            }
            since.get_or_insert_with(|| {
                print_line(format!("retrying: {error:#}"));
                Instant::now()
            });
            self.addrs.rotate_left(1);
            sleep(RETRY_DELAY);
        }
    }

    /// Executes a command with retries. It must be idempotent.
    pub(crate) fn call(&mut self, db: u64, args: &[&[u8]]) -> anyhow::Result<Value> {
        let mut commands = Commands::in_db(db);
        commands.push(args);
        self.with_retries(|client| commands.send(client))?.pop().context("no reply")
    }

    /// Like [`Self::call`], but returns an error reply as a value.
    pub(crate) fn call_raw(&mut self, db: u64, args: &[&[u8]]) -> anyhow::Result<Value> {
        self.with_retries(|client| {
            Commands::in_db(db).send(client)?;
            let reply = client.call(args)?;
            check_transient(&reply)?;
            Ok(reply)
        })
    }

    /// Probes a command by queuing it without arguments in a transaction that is then discarded. The result
    /// is cached.
    pub(crate) fn access(&mut self, name: &[u8]) -> anyhow::Result<Access> {
        if let Some(access) = self.commands.get(name) {
            return Ok(*access);
        }
        let reply = self.with_retries(|client| {
            // Not pipelined: if MULTI were refused, the command would be executed.
            check_reply(&client.call(&["MULTI"])?)?;
            let reply = client.call(&[name])?;
            check_transient(&reply)?;
            check_reply(&client.call(&["DISCARD"])?).map(|()| reply)
        })?;
        let access = match reply.as_error() {
            Some(error) if error.starts_with("ERR unknown command") => Access::Unknown,
            Some(error) if error.starts_with("NOPERM") => Access::Denied,
            _ => Access::Allowed,
        };
        self.commands.insert(name.to_vec(), access);
        Ok(access)
    }

    /// Returns DEL, or UNLINK if DEL is disabled.
    pub(crate) fn delete_command(&mut self) -> anyhow::Result<&'static [u8]> {
        Ok(if self.access(b"DEL")? == Access::Unknown { b"UNLINK" } else { b"DEL" })
    }

    /// How many databases the server has.
    pub(crate) fn database_count(&mut self) -> anyhow::Result<u64> {
        let mut count = 1;
        while self.has_database(count)? {
            count += 1;
        }
        Ok(count)
    }

    /// Whether the server has this database.
    pub(crate) fn has_database(&mut self, db: u64) -> anyhow::Result<bool> {
        self.with_retries(|client| match client.call(&["SELECT", &db.to_string()])? {
            Value::Error(text) if text.starts_with("ERR") => Ok(false),
            reply => check_reply(&reply).map(|()| true),
        })
    }

    /// Returns the number of keys in each non-empty database.
    pub(crate) fn databases(&mut self) -> anyhow::Result<BTreeMap<u64, u64>> {
        // On Quorate, INFO reports only what the node has applied so far.
        let numbers: BTreeSet<u64> = if self.is_quorate() {
            (0..self.database_count()?).collect()
        } else {
            let named = fields(&self.call(0, &[b"INFO", b"keyspace"])?);
            named.keys().filter_map(|name| name.strip_prefix("db")?.parse().ok()).collect()
        };
        let mut sizes = BTreeMap::new();
        for db in numbers {
            let size = self.call(db, &[b"DBSIZE"])?.as_int().filter(|size| *size > 0);
            sizes.extend(size.map(|size| (db, size.cast_unsigned())));
        }
        Ok(sizes)
    }

    /// Scans a database in batches of about `count` keys.
    pub(crate) fn scan(
        &mut self,
        db: u64,
        count: u64,
        mut each: impl FnMut(&mut Self, Vec<Vec<u8>>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut cursor = b"0".to_vec();
        loop {
            let reply = self.call(db, &[b"SCAN", &cursor, b"COUNT", count.to_string().as_bytes()])?;
            let Some([next, Value::Array(keys)]) = reply.as_array() else {
                bail!("the reply to SCAN has no key list")
            };
            cursor = next.as_bytes().context("the reply to SCAN has no cursor")?.to_vec();
            each(self, keys.iter().filter_map(Value::as_bytes).map(<[u8]>::to_vec).collect())?;
            if cursor == b"0" {
                return Ok(());
            }
        }
    }
}

fn cluster_id(client: &mut Client) -> io::Result<Option<String>> {
    let reply = client.call(&["QUORATE", "BACKUP", "CLUSTER"])?;
    Ok(reply.as_str().filter(|_| reply.as_error().is_none()).map(str::to_owned))
}
