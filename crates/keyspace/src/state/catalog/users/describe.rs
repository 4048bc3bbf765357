//! Formats a user as ACL rules. Passing them to `ACL SETUSER` recreates the user.

use std::borrow::Cow;

use super::{
    selector::{Access, KeyPattern, Selector},
    user::User,
};

impl User {
    /// A line of `ACL LIST`.
    #[must_use]
    pub fn line(&self) -> Vec<u8> {
        let mut line = [b"user ", &**self.name()].concat();
        for word in self.words() {
            line.push(b' ');
            line.extend_from_slice(&word);
        }
        line
    }

    /// The rules, one by one.
    pub(crate) fn words(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        let [own, others @ ..] = &self.selectors[..] else { unreachable!("a user has a root selector") };
        let flags = self.flags().map(|flag| flag.as_bytes().into());
        let passwords = self.hashes().map(|hash| format!("#{hash}").into_bytes().into());
        let others = others.iter().map(|selector| {
            let words: Vec<_> = selector.words().collect();
            [b"(", &words.join(&b' ')[..], b")"].concat().into()
        });
        flags.chain(passwords).chain(own.words()).chain(others)
    }

    /// The flags.
    pub(crate) fn flags(&self) -> impl Iterator<Item = &'static str> {
        let state = if self.is_enabled { "on" } else { "off" };
        let nopass = self.nopass.then_some("nopass");
        let payloads = if self.skips_sanitizing { "skip-sanitize-payload" } else { "sanitize-payload" };
        std::iter::once(state).chain(nopass).chain([payloads])
    }

    /// The hashes of the passwords as text.
    pub(crate) fn hashes(&self) -> impl Iterator<Item = String> {
        self.passwords.iter().map(hex::encode)
    }

    /// The command, key and channel rules of each selector, root selector first.
    pub(crate) fn permissions(&self) -> impl ExactSizeIterator<Item = [Vec<u8>; 3]> {
        self.selectors.iter().map(|selector| {
            let commands: Vec<_> = selector.commands.words().map(str::as_bytes).collect();
            let keys: Vec<_> = selector.key_words().collect();
            let channels: Vec<_> = selector.channel_words().collect();
            [commands.join(&b' '), keys.join(&b' '), channels.join(&b' ')]
        })
    }
}

impl Selector {
    fn words(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        // The default channel permissions depend on `acl-pubsub-default`, so be explicit.
        let reset = (!self.all_channels).then_some(Cow::Borrowed(&b"resetchannels"[..]));
        let commands = self.commands.words().map(|word| word.as_bytes().into());
        self.key_words().chain(reset).chain(self.channel_words()).chain(commands)
    }

    fn key_words(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        let all = self.all_keys.then_some(Cow::Borrowed(&b"~*"[..]));
        all.into_iter().chain(self.keys.iter().map(|known| key_word(known).into()))
    }

    fn channel_words(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        let all = self.all_channels.then_some(Cow::Borrowed(&b"&*"[..]));
        all.into_iter().chain(self.channels.iter().map(|known| [b"&", &**known].concat().into()))
    }
}

fn key_word(known: &KeyPattern) -> Vec<u8> {
    let mark: &[u8] = match known.access {
        Access { reads: true, writes: true } => b"~",
        Access { reads: true, .. } => b"%R~",
        Access { .. } => b"%W~",
    };
    [mark, &known.pattern].concat()
}
