//! The console's endpoint that lists search indexes. It reads this node's statistics, and so does not wait
//! for a backfill.

use std::cmp::Reverse;

use quorate_keyspace::acl::User;
use quorate_session::IndexStatus;
use serde_json::{Value as Json, json};

use super::Dashboard;
use super::client::InProcessClient;
use super::replies::show_start;
use crate::auth::Named;
use crate::pacing::on_worker;

/// The number of indexes in the list.
const INDEXES_MAX: usize = 100;
/// The bytes that are shown of a name, a key or an error.
const WORD_BYTES_MAX: usize = 256;
/// The bytes that are shown of a definition.
const DEFINITION_BYTES_MAX: usize = 8 << 10;

/// The body of `/dashboard/indexes`: the largest indexes that the user may inspect, and the number of all of
/// them.
pub(super) async fn list(
    dashboard: &Dashboard,
    user: &User,
    client: &mut InProcessClient,
) -> anyhow::Result<Json> {
    // This command fails if the node could not tell a client about the indexes now.
    client.call(&[b"FT._LIST"]).await?;
    let mut indexes = dashboard.stats.indexes();
    indexes.retain(|index| dashboard.auth.may_see(user, Named::Index(&index.definition)));
    Ok(on_worker(move || {
        let total = indexes.len();
        indexes.sort_by_key(|index| Reverse(index.statistics.memory_bytes));
        indexes.truncate(INDEXES_MAX);
        indexes.sort_by(|a, b| (a.db, &a.definition.name).cmp(&(b.db, &b.definition.name)));
        json!({ "total": total, "indexes": indexes.iter().map(describe).collect::<Vec<_>>() })
    })
    .await)
}

fn describe(index: &IndexStatus) -> Json {
    let (statistics, args, mut bytes) = (&index.statistics, index.definition.to_args(), 0);
    let fits = |word: &String| {
        bytes += word.len() + 1;
        bytes <= DEFINITION_BYTES_MAX
    };
    let mut definition: Vec<_> = args.iter().map(|word| shortened(word)).take_while(fits).collect();
    if definition.len() < args.len() {
        definition.push("…".to_owned());
    }
    let last_failure = statistics.last_failure.as_ref().map(
        |(key, error)| json!({ "key": shortened(key), "error": shortened(error.to_string().as_bytes()) }),
    );
    json!({
        "db": index.db,
        "name": shortened(&index.definition.name),
        "definition": definition,
        "documents": statistics.documents,
        "failures": statistics.failures,
        "last_failure": last_failure,
        "memory_bytes": statistics.memory_bytes,
        "vectors_waiting": statistics.vectors_waiting,
        "progress": index.build.progress(),
        "backlog": index.backlog,
    })
}

fn shortened(word: &[u8]) -> String {
    show_start(word, WORD_BYTES_MAX) + if word.len() > WORD_BYTES_MAX { "…" } else { "" }
}
