//! Reads in a [read view](ReadView). The workspace loads the keys from the view, and executes the commands at
//! the view's time with the current users and scripts (R186).

use quorate_data::error::CommandError;

use super::Workspace;
use crate::command::generic::databases;
use crate::command::invoke::meter::CallContext;
use crate::command::invoke::view_keys::with_view;
use crate::command::reply::ReplyKind;
use crate::command::resolve;
use crate::entry::apply::Host;
use crate::entry::batch::{Element, Header};
use crate::state::keyspace::Keyspace;
use crate::state::versions::read_views::ReadView;

impl Workspace {
    /// Executes a read-only command or transaction once, in the views of all logs from log 0 on.
    ///
    /// # Errors
    /// If the view is no longer kept, or too many keys would have to be loaded. The caller must discard what
    /// the host has received.
    pub fn read_in_view(
        &mut self,
        views: &[(&Keyspace, &ReadView)],
        element: &Element<'_>,
        seed: u64,
        host: &mut dyn Host,
    ) -> Result<(), CommandError> {
        let (keyspace, view) = views[0];
        let mut view_databases = Vec::new();
        for (keyspace, view) in views {
            view_databases.extend(keyspace.view_databases(view)?.into_iter().enumerate());
        }
        if let Element::Command { db, args, .. } = element
            && let Ok(command) = resolve(args)
            && let Some(handler) = databases::view_handler(command)
        {
            let logs =
                Vec::from_iter(view_databases.iter().filter(|(number, _)| number == db).map(|(_, log)| *log));
            if logs.is_empty() {
                return Err(CommandError::DB_OUT_OF_RANGE);
            }
            host.reply(0, &mut |reply| {
                let begun = reply.begin();
                if let Err(error) = reply
                    .measured(ReplyKind::Read, |reply, _| handler(&logs, args, keyspace.level(), seed, reply))
                {
                    reply.error(&error);
                }
                reply.end(begun, command, args, CallContext::Client, 0);
            });
            return Ok(());
        }
        self.begin(Default::default(), std::slice::from_ref(element));
        self.prepare(keyspace, &Header { time_ms: view.time_ms(), seed, ..Header::default() });
        let result = with_view(&view_databases, None, || drop(self.apply(keyspace, host, &mut 0)));
        self.clear();
        result
    }
}
