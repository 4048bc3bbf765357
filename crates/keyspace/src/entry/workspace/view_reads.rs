//! Reads in a [read view](ReadView). The workspace loads the keys from the view, and executes the commands at the view's time with the
//! current users and scripts (R186).

use quorate_data::error::CommandError;

use super::Workspace;
use crate::command::{databases, meter::CallContext, resolve};
use crate::entry::apply::Host;
use crate::entry::batch::{Element, Header};
use crate::state::keyspace::Keyspace;
use crate::state::read_views::{ReadView, ViewDatabase};

/// A script that still finds new keys after this many runs gets all keys.
const RUNS_MAX: usize = 64;
/// The most keys that are loaded for a transaction or a script that depends on all keys.
const ALL_KEYS_MAX: usize = 100_000;

const TOO_MANY_KEYS: CommandError = CommandError::fixed(
    "ERR in a snapshot of more than 100000 keys, a transaction or script must name its keys: \
     send SCAN, KEYS, DBSIZE and RANDOMKEY on their own",
);

impl Workspace {
    /// Executes a read-only command or transaction in the views of all logs, from log 0 on. Each run gets a new host from `new_host`. Returns the host of the last run,
    /// which has the valid reply.
    ///
    /// # Errors
    /// If the view is no longer kept, or too many keys would have to be loaded.
    pub fn read_in_view<H: Host>(
        &mut self,
        views: &[(&Keyspace, &ReadView)],
        element: &Element<'_>,
        seed: u64,
        mut new_host: impl FnMut() -> H,
    ) -> Result<H, CommandError> {
        let (keyspace, view) = views[0];
        let mut view_databases = Vec::new();
        for (keyspace, view) in views {
            view_databases.extend(keyspace.view_databases(view)?.into_iter().enumerate());
        }
        if let Element::Command { db, args, .. } = element
            && let Ok(command) = resolve(args)
            && let Some(handler) = databases::view_handler(command.name)
        {
            let logs =
                Vec::from_iter(view_databases.iter().filter(|(number, _)| number == db).map(|(_, log)| *log));
            if logs.is_empty() {
                return Err(CommandError::DB_OUT_OF_RANGE);
            }
            let mut host = new_host();
            host.reply(0, &mut |reply| {
                let begun = reply.begin();
                if let Err(error) = handler(&logs, args, seed, reply) {
                    reply.error(&error);
                }
                reply.end(begun, command, args, CallContext::Client, 0);
            });
            return Ok(host);
        }
        self.begin(Default::default(), std::slice::from_ref(element));
        let result = self.run_until_complete(keyspace, &view_databases, view.time_ms(), seed, new_host);
        self.clear();
        result
    }

    fn run_until_complete<H: Host>(
        &mut self,
        keyspace: &Keyspace,
        view: &[(usize, ViewDatabase<'_>)],
        time_ms: u64,
        seed: u64,
        mut new_host: impl FnMut() -> H,
    ) -> Result<H, CommandError> {
        let header = Header { time_ms, seed, ..Header::default() };
        let mut runs = 0;
        loop {
            let mut host = new_host();
            let result = self.run(keyspace, &header, &mut host);
            if result.is_complete() {
                return Ok(host);
            }
            runs += 1;
            if result.needs_all.is_some() || runs >= RUNS_MAX {
                self.load_whole_view(view)?;
            }
            for key in result.missing {
                if self.access_set().mark_loaded(&key) {
                    let hash = keyspace.hash(&key);
                    for (db, database) in view.iter().copied() {
                        self.loaded.records.extend(database.get(hash, &key)?.map(|r| (db, hash, r.clone())));
                    }
                }
            }
        }
    }

    fn load_whole_view(&mut self, view: &[(usize, ViewDatabase<'_>)]) -> Result<(), CommandError> {
        if view.iter().map(|(_, database)| database.count_keys(ALL_KEYS_MAX + 1)).sum::<usize>()
            > ALL_KEYS_MAX
        {
            return Err(TOO_MANY_KEYS);
        }
        self.loaded.records.clear();
        for (db, database) in view.iter().copied() {
            for (hash, record) in database.iter_from(0).filter_map(|(hash, record)| Some((hash, record?))) {
                let whole = database.get(hash, record.key.as_bytes())?;
                self.loaded.records.extend(whole.map(|record| (db, hash, record.clone())));
            }
        }
        self.access_set().mark_shard_loaded(0);
        Ok(())
    }
}
