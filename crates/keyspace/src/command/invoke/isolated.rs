//! Runs a command on a value that is in no keyspace. The result must depend only on the value and the
//! arguments.

use quorate_data::value::Value;
use quorate_resp::Protocol;

use super::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::command::{Command, Handler, resolve};
use crate::state::keyspace::{Expiry, Keyspace};
use crate::state::storage::key::Key;
use crate::state::storage::table::Record;

const KEY: &[u8] = b"k";
/// Regions repeat stored commands in this way, so their behaviour must not follow the cluster version.
const LEVEL: u16 = 8;

/// Inserts the key into a command line.
fn with_key<'a>(line: &[&'a [u8]]) -> Option<(&'static Command, Vec<&'a [u8]>)> {
    let args = [line.get(..1)?, &[KEY], &line[1..]].concat();
    Some((resolve(&args).ok()?, args))
}

impl Keyspace {
    fn isolated() -> Self {
        let mut keyspace = Self::new(1);
        keyspace.meta.level = LEVEL;
        keyspace
    }

    fn of_value(value: Option<Value>) -> Self {
        let mut keyspace = Self::isolated();
        if let Some(value) = value {
            keyspace.set(0, keyspace.hash(KEY), KEY, value, Expiry::Clear);
        }
        keyspace
    }

    /// Executes a write, whose `line` lacks the key. Returns whether it has succeeded.
    pub(crate) fn write_isolated(value: &mut Option<Value>, line: &[&[u8]]) -> bool {
        let Some((Command { handler: Handler::Write(write), .. }, args)) = with_key(line) else {
            return false;
        };
        let mut keyspace = Self::of_value(value.take());
        let result = write(&mut WriteCtx::new(&mut keyspace, 0, &args, 0), &mut Reply::discard());
        *value = keyspace.record(0, KEY).map(|record| record.value.clone());
        result.is_ok()
    }

    /// The same for a read. Returns its reply in RESP2, unless it fails.
    pub(crate) fn read_isolated(value: &Value, line: &[&[u8]]) -> Option<Vec<u8>> {
        let (Command { handler: Handler::Read(read), .. }, args) = with_key(line)? else { return None };
        let (mut keyspace, mut bytes) = (Self::isolated(), Vec::new());
        // `set` would allocate the WATCH versions of the database, which takes longer than most reads.
        let hash = keyspace.hash(KEY);
        keyspace.databases[0].insert(hash, Record::new(Key::new(KEY), value.clone(), 0, 0));

        read(&ReadCtx::new(&keyspace, 0, &args, 0, 0), &mut Reply::new(&mut bytes, Protocol::Resp2)).ok()?;
        Some(bytes)
    }
}
