//! ACL changes take effect at one log position (`users`).
//!
//! Each user has a journal: a list that it appends to. The client that grants or revokes a permission appends
//! a marker in the same log entry, so the journal shows which writes came before and after the change. The
//! same holds for enabling the user (`on`, `off`) and for its permission to subscribe to its channel.

use crate::{Promise, Violation};

/// An element of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Line {
    /// A write by the user.
    UserWrite,
    /// From here on, the user may append.
    Granted,
    /// From here on, the user may not append.
    Revoked,
    /// The user is deleted, and is never recreated.
    Deleted,
    /// From here on, the user exists and may authenticate.
    On,
    /// From here on, the user may not authenticate. Existing connections stay authenticated.
    Off,
    /// From here on, the user may not subscribe to its channel.
    Muted,
    /// From here on, the user may subscribe to its channel.
    Unmuted,
}

/// Checks the final contents of a journal.
///
/// # Errors
/// The first element that the user had no permission to write.
pub fn check_journal(lines: &[Line]) -> Result<(), Violation> {
    let mut before = Line::Granted;
    for (at, line) in lines.iter().enumerate() {
        match (before, line) {
            (Line::Revoked | Line::Deleted, Line::UserWrite) => {
                let what = format!("element {at} of the journal was written after the marker {before:?}");
                return Err(Violation::new(Promise::Users, what));
            }
            (Line::Deleted, _) => {}
            (_, Line::Granted | Line::Revoked | Line::Deleted) => before = *line,
            _ => {}
        }
    }
    Ok(())
}

/// Checks a user's read of its own journal.
///
/// # Errors
/// The read includes the marker of the user's own deletion.
pub fn check_journal_read(lines: &[Line]) -> Result<(), Violation> {
    match lines.contains(&Line::Deleted) {
        true => Err(Violation::new(Promise::Users, "a deleted user read the marker of its own deletion")),
        false => Ok(()),
    }
}

/// Checks the result of an authentication. `before` and `after` are the journal as the same node returned it
/// before the request and after the reply.
///
/// # Errors
/// The result matches no state of the user between those two reads.
pub fn check_authentication(
    before: &[Line],
    after: &[Line],
    is_authenticated: bool,
) -> Result<(), Violation> {
    let is_about = |line: &&Line| matches!(line, Line::On | Line::Off | Line::Deleted);
    let at_first = before.iter().rfind(is_about) == Some(&Line::On);
    let mut between = after.iter().skip(before.len()).filter(is_about).map(|line| *line == Line::On);
    if at_first == is_authenticated || between.any(|on| on == is_authenticated) {
        return Ok(());
    }
    let what = format!("authenticated: {is_authenticated}, between {before:?} and {after:?}");
    Err(Violation::new(Promise::Users, what))
}

/// Counts how often the journal revokes the user's channel permission.
#[must_use]
pub fn mutes(lines: &[Line]) -> u64 {
    lines.iter().filter(|line| **line == Line::Muted).count() as u64
}

/// Checks a message that a subscriber received. `revocations` is the number of revocations of its channel
/// permission before the message was published. `mutes` is an upper bound on that number at the time when it
/// subscribed.
///
/// # Errors
/// The subscriber received a message that was published after a revocation.
pub fn check_channel_access(mutes: u64, revocations: u64) -> Result<(), Violation> {
    if revocations <= mutes {
        return Ok(());
    }
    let what = format!(
        "a client that subscribed before revocation {revocations} of its channel permission received a later \
         message"
    );
    Err(Violation::new(Promise::Users, what))
}

#[cfg(test)]
mod tests {
    use super::*;
    use Line::{Deleted, Granted, Muted, Off, On, Revoked, Unmuted, UserWrite};

    #[test]
    fn a_write_needs_the_permission() {
        for fine in [
            &[][..],
            &[UserWrite, Revoked, Granted, UserWrite, Deleted],
            &[Revoked, Deleted],
            &[UserWrite, Granted, UserWrite],
            &[On, UserWrite, Off, UserWrite, Muted, Unmuted, UserWrite],
        ] {
            check_journal(fine).unwrap();
        }
        for wrong in [
            &[UserWrite, Deleted, UserWrite][..],
            &[Revoked, On, Unmuted, UserWrite],
            &[Deleted, Granted, UserWrite],
        ] {
            assert_eq!(check_journal(wrong).unwrap_err().promise, Promise::Users, "{wrong:?}");
        }
    }

    #[test]
    fn a_disabled_user_cannot_authenticate() {
        check_authentication(&[On], &[On, UserWrite], true).unwrap();
        check_authentication(&[], &[], false).unwrap();
        check_authentication(&[], &[On], true).unwrap();
        check_authentication(&[On, Off], &[On, Off, Muted], false).unwrap();
        check_authentication(&[On], &[On, Off, On], false).unwrap();
        check_authentication(&[On], &[On, Off], true).unwrap();
        check_authentication(&[On, Deleted], &[On, Deleted], false).unwrap();
        for (before, after, is_authenticated) in [
            (&[On][..], &[On, UserWrite][..], false),
            (&[], &[], true),
            (&[On, Off, Granted], &[On, Off, Granted, UserWrite], true),
            (&[On, Deleted], &[On, Deleted], true),
            (&[On, Off, On], &[On, Off, On], false),
        ] {
            let found = check_authentication(before, after, is_authenticated).unwrap_err();
            assert_eq!(found.promise, Promise::Users, "{before:?}");
        }
    }

    #[test]
    fn no_message_arrives_after_a_revocation() {
        let lines = [On, Muted, Unmuted, UserWrite];
        check_channel_access(mutes(&lines), 1).unwrap();
        assert_eq!(check_channel_access(mutes(&lines), 2).unwrap_err().promise, Promise::Users);
    }

    #[test]
    fn a_user_never_reads_its_own_deletion() {
        check_journal_read(&[UserWrite, Revoked]).unwrap();
        assert_eq!(check_journal_read(&[UserWrite, Deleted]).unwrap_err().promise, Promise::Users);
    }
}
