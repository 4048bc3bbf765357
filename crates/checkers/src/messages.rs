//! Pub/Sub delivery (`messages`, R18).

use std::collections::{BTreeMap, BTreeSet};

use crate::{Promise, Violation};

/// A message that was published or received.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Message {
    /// The channel, including the kind of subscription if there are several.
    pub channel: String,
    /// The ID of the publishing connection.
    pub publisher: u64,
    /// A sequence number that increases with each message of the publisher.
    pub number: u64,
}

fn violation(what: String) -> Violation {
    Violation::new(Promise::Messages, what)
}

/// Checks the messages that one subscriber received, in order of arrival. For each publisher and channel they
/// must be in publishing order, without duplicates. Messages may be missing.
///
/// # Errors
/// The first duplicate or reordered message.
pub fn check_order(received: &[Message]) -> Result<(), Violation> {
    let mut last: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    for message in received {
        let before = last.insert((&message.channel, message.publisher), message.number);
        if let Some(before) = before.filter(|before| *before >= message.number) {
            let what = if before == message.number { "twice" } else { "after a later one" };
            return Err(violation(format!("{message:?} was received {what} ({before})")));
        }
    }
    Ok(())
}

/// Checks the numbers that one subscriber received of messages that are published through the log and
/// numbered consecutively. After the first one, none may be missing.
///
/// # Errors
/// The first missing or reordered message.
pub fn check_no_gaps(numbers: &[u64]) -> Result<(), Violation> {
    match numbers.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        Some(pair) => Err(violation(format!(
            "message {} from the log was received directly after {}",
            pair[1], pair[0]
        ))),
        None => Ok(()),
    }
}

/// Checks that one subscriber received all messages in `sent`.
///
/// # Errors
/// A missing message.
pub fn check_complete(received: &[Message], sent: &[Message]) -> Result<(), Violation> {
    let received: BTreeSet<&Message> = received.iter().collect();
    match sent.iter().find(|message| !received.contains(message)) {
        Some(missing) => Err(violation(format!("{missing:?} did not arrive"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(channel: &str, publisher: u64, number: u64) -> Message {
        Message { channel: channel.to_owned(), publisher, number }
    }

    #[test]
    fn messages_come_in_order_and_once() {
        let fine = [
            message("a", 1, 1),
            message("b", 1, 1),
            message("a", 2, 9),
            message("a", 1, 4),
            message("b", 1, 2),
        ];
        check_order(&fine).unwrap();
        for wrong in [[1, 1], [2, 1]] {
            let received = wrong.map(|number| message("a", 1, number));
            assert_eq!(check_order(&received).unwrap_err().promise, Promise::Messages, "{wrong:?}");
        }
    }

    #[test]
    fn messages_of_the_log_have_no_gap() {
        check_no_gaps(&[]).unwrap();
        check_no_gaps(&[7, 8, 9]).unwrap();
        for wrong in [[7, 9], [7, 7], [8, 7]] {
            assert_eq!(check_no_gaps(&wrong).unwrap_err().promise, Promise::Messages, "{wrong:?}");
        }
    }

    #[test]
    fn what_is_missing_is_named() {
        let sent = [message("a", 1, 1), message("a", 1, 2)];
        check_complete(&[message("b", 1, 1), sent[1].clone(), sent[0].clone()], &sent).unwrap();
        let missing = check_complete(&sent[..1], &sent).unwrap_err();
        assert!(missing.promise == Promise::Messages && missing.what.contains("number: 2"), "{missing}");
    }
}
