//! Generates commands with reordered and repeated arguments, whose names, values and keys may look like
//! options.

use quorate_keyspace::Random;
use quorate_keyspace::command::{Argument, ArgumentFlags, Command};

/// What a part of a line is made from.
pub(crate) struct Lines {
    pub(crate) random: Random,
    /// What keys, members, groups and all else that has a name are called.
    pub(crate) words: Vec<String>,
}

/// An argument with its token, and whether it can stand anywhere among its like.
type Part = (Vec<String>, bool);

impl Lines {
    /// For a command: the words that mean something to it, and some that do not.
    pub(crate) fn of(command: &Command, seed: u64) -> Self {
        let mut words = vec!["a".to_owned(), "b".to_owned(), "1".to_owned()];
        tokens(command.arguments, &mut words);
        words.retain(|word| word.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        words.sort();
        words.dedup();
        Self { random: Random::new(seed), words }
    }

    pub(crate) fn below(&mut self, n: usize) -> usize {
        self.random.below(n as u64) as usize
    }

    pub(crate) fn next(&mut self, command: &Command) -> Vec<String> {
        let mut parts: Vec<Part> = Vec::new();
        for argument in command.arguments {
            let is_optional = argument.flags.contains(ArgumentFlags::OPTIONAL);
            let times = if is_optional { [0, 1, 1, 2][self.below(4)] } else { 1 };
            for _ in 0..times {
                let part = self.part(argument);
                let moves = !argument.token.is_empty() || is_optional && has_token(argument);
                parts.push((part, moves));
            }
        }
        // Those behind each other that are known by a word of their own change places.
        for at in 1..parts.len() {
            let first = parts[..at].iter().rposition(|(_, moves)| !moves).map_or(0, |last| last + 1);
            if parts[at].1 && self.below(2) == 0 {
                let other = first + self.below(at + 1 - first);
                parts.swap(at, other);
            }
        }
        let name = command.name.split('|').map(str::to_owned);
        let mut line: Vec<String> = name.chain(parts.into_iter().flat_map(|(part, _)| part)).collect();
        number_keys(command, &mut line);
        line
    }

    fn part(&mut self, argument: &Argument) -> Vec<String> {
        let many = argument.flags.contains(ArgumentFlags::MULTIPLE);
        let times = if many { 1 + self.below(2) } else { 1 };
        let mut part = Vec::new();
        for n in 0..times {
            let again = argument.flags.contains(ArgumentFlags::MULTIPLE_TOKEN);
            if !argument.token.is_empty() && (n == 0 || again) {
                part.push(argument.token.to_owned());
            }
            match argument.kind {
                "pure-token" => {}
                "oneof" => {
                    let chosen = self.below(argument.arguments.len());
                    part.extend(self.part(&argument.arguments[chosen]));
                }
                "block" => argument.arguments.iter().for_each(|inner| {
                    if !inner.flags.contains(ArgumentFlags::OPTIONAL) || self.below(2) == 0 {
                        part.extend(self.part(inner));
                    }
                }),
                kind => part.push(self.value(argument.name, kind)),
            }
        }
        part
    }

    fn value(&mut self, name: &str, kind: &str) -> String {
        let one_of = |lines: &mut Self, all: &[&str]| all[lines.below(all.len())].to_owned();
        match (name, kind) {
            ("numkeys", _) => NUMBER.to_owned(),
            ("id" | "start" | "end" | "lastid" | "last-id" | "threshold", "string") => {
                one_of(self, &["0", "0-1", "$", ">", "-", "+"])
            }
            ("path", _) => "$[*]".to_owned(),
            ("json", _) => r#""x""#.to_owned(),
            ("number", _) => "2".to_owned(),
            ("encoding", _) => "u8".to_owned(),
            (_, "integer" | "double" | "unix-time") => one_of(self, &["0", "1", "1", "2"]),
            _ => {
                let at = self.below(self.words.len());
                self.words[at].clone()
            }
        }
    }
}

/// Stands for the number of the keys that follow.
const NUMBER: &str = "(number)";

fn has_token(argument: &Argument) -> bool {
    let is_choice = argument.kind == "oneof" && argument.arguments.iter().all(has_token);
    !argument.token.is_empty() || is_choice
}

fn tokens(arguments: &[Argument], words: &mut Vec<String>) {
    for argument in arguments {
        words.extend((!argument.token.is_empty()).then(|| argument.token.to_ascii_lowercase()));
        tokens(argument.arguments, words);
    }
}

/// One or two keys follow their number, whatever else there is.
fn number_keys(command: &Command, line: &mut [String]) {
    if let Some(at) = line.iter().position(|word| word == NUMBER) {
        let keys = line.len() - at - 1;
        let others = command.arguments.iter().rev().take_while(|argument| argument.name != "key").count();
        line[at] = (keys.saturating_sub(others).clamp(1, 2)).to_string();
    }
}
