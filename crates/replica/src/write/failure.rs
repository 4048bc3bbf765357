//! The errors of commands that were not executed, and what each says about the outcome (R14).

use quorate_keyspace::CommandError;

/// Why a command fails without being executed here (R14).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// It was not applied and never will be.
    NoQuorum,
    /// It may have been applied.
    Unknown,
    /// It was not applied, because too many writes are pending.
    Overloaded,
    /// It was not applied, because a transaction has locked its keys.
    Held,
    /// It was not applied, because it exceeds the maximum entry size.
    TooLarge,
    /// It was not applied, because its logs have different definitions.
    Outdated,
}

impl Failure {
    /// The error reply. Its first word decides what client libraries do (docs/guides/clients.md). On
    /// CLUSTERDOWN they all raise an error, and some retry automatically after a delay. So that prefix is
    /// used only for commands that were certainly not applied.
    #[must_use]
    pub fn error(self) -> CommandError {
        CommandError::fixed(match self {
            Self::NoQuorum => {
                "CLUSTERDOWN NOQUORUM the command was not applied: no majority of the replicas answers this \
                 node. It is safe to retry; QUORATE STATUS says which nodes are missing"
            }
            Self::Unknown => {
                "UNKNOWN the command may have been applied: the leader was lost before its outcome was \
                 known. It may still be applied: retry it only if it is idempotent, or with ONCE"
            }
            Self::Held => {
                "CLUSTERDOWN HELD the command was not applied: cross-shard transactions have locked what it \
                 needs: many contend for the same keys, or one waits for a shard without a majority. It is \
                 safe to retry"
            }
            Self::Overloaded => {
                "CLUSTERDOWN OVERLOADED the command was not applied: too many writes wait already. Retry \
                 later, or send less at once"
            }
            Self::Outdated => {
                "CLUSTERDOWN OUTDATED the command was not applied: one of its shards has lost a change of \
                 users, functions, captures, indexes or parameters. It is safe to retry; QUORATE STATUS says \
                 whether a recovery is needed"
            }
            Self::TooLarge => {
                "ERR the command was not applied: with its arguments it is larger than an entry of the log \
                 may be (1 GiB)"
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A widely used client library retries automatically after each of these errors
    /// (docs/guides/clients.md).
    const REPEATED: [&str; 7] =
        ["CLUSTERDOWN", "TRYAGAIN", "LOADING", "READONLY", "MASTERDOWN", "NOREPLICAS", "MOVED"];

    #[test]
    fn clients_retry_automatically_only_commands_that_were_not_applied() {
        let words = |failure: Failure| {
            let text = failure.error().text().to_owned();
            let mut words = text.split(' ').map(str::to_owned);
            (words.next().unwrap(), words.next().unwrap())
        };
        assert_eq!(words(Failure::NoQuorum), ("CLUSTERDOWN".into(), "NOQUORUM".into()));
        assert_eq!(words(Failure::Overloaded), ("CLUSTERDOWN".into(), "OVERLOADED".into()));
        assert_eq!(words(Failure::Held), ("CLUSTERDOWN".into(), "HELD".into()));
        assert!(!REPEATED.contains(&words(Failure::Unknown).0.as_str()));
        // A retry would be too large again.
        assert!(!REPEATED.contains(&words(Failure::TooLarge).0.as_str()));
    }
}
