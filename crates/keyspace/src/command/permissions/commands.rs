//! ACL rules about commands and categories.

use std::sync::LazyLock;

use super::rules::RuleProblem;
use crate::command::server::acl::categories_at;
use crate::command::{
    ALWAYS_KNOWN_LEVEL, Categories, Command, compatibility, lookup, lookup_session_only, subcommand, table,
};
use crate::state::catalog::users::{Allowed, Commands};

impl Commands {
    /// Whether a command is allowed, regardless of its keys.
    pub(super) fn allow(&self, command: &'static Command, args: &[&[u8]]) -> bool {
        number_of(command)
            .is_some_and(|number| self.allowed.has(number, args.get(1).copied().unwrap_or_default()))
    }

    /// Applies a rule: `+` or `-`, followed by a command, a subcommand, a command with its first argument, or
    /// a category.
    pub(super) fn change(&mut self, rule: &[u8]) -> Result<(), RuleProblem> {
        let rule = std::str::from_utf8(rule).map_err(|_| RuleProblem::Unknown)?.to_ascii_lowercase();
        let (sign, what) = rule.split_at(1);
        match what {
            "@all" => *self = Self::base(sign == "+"),
            what => {
                validate_name(sign == "+", what)?;
                self.drop_superseded(what);
                change(&mut self.allowed, sign == "+", what);
                self.rules.push(rule.into());
            }
        }
        Ok(())
    }

    /// Drops the rules that a new rule about `what` supersedes: those about the same name or one of its
    /// subcommands.
    fn drop_superseded(&mut self, what: &str) {
        self.rules.retain(|rule| {
            let rest = rule[1..].strip_prefix(what);
            !rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        });
    }
}

/// Checks that a rule names something that exists.
fn validate_name(allows: bool, what: &str) -> Result<(), RuleProblem> {
    if let Some(category) = what.strip_prefix('@') {
        return category_of(category.as_bytes()).map(|_| ()).ok_or(RuleProblem::Unknown);
    }
    if is_known(what) {
        return Ok(());
    }
    // It may be a command with its first argument.
    let (container, word) = what.rsplit_once('|').filter(|_| allows).ok_or(RuleProblem::Unknown)?;
    match () {
        () if !is_known(container) => Err(RuleProblem::Unknown),
        () if container.contains('|') => Err(RuleProblem::FirstWordOfSubcommand),
        () if word.is_empty() => Err(RuleProblem::Syntax),
        () if has_subcommands(container) => Err(RuleProblem::Unknown),
        () => Ok(()),
    }
}

/// Whether a rule names a command or category of a later cluster version. Older binaries reject such a rule,
/// so all nodes must.
pub(super) fn needs_later_level(rule: &[u8], level: u16) -> bool {
    let rule = rule.trim_ascii_start().strip_prefix(b"(").unwrap_or(rule).to_ascii_lowercase();
    let is_unknown = |word: &[u8]| is_later(word, level.max(ALWAYS_KNOWN_LEVEL));
    rule.strip_suffix(b")").unwrap_or(&rule).split(u8::is_ascii_whitespace).any(is_unknown)
        // Released binaries find the names that they know by this less exact split.
        || rule.split(|byte| b" )".contains(byte)).any(|word| is_later(word, level) && !is_unknown(word))
}

fn is_later(word: &[u8], level: u16) -> bool {
    let name = std::str::from_utf8(word).ok().and_then(|word| word.strip_prefix(['+', '-']));
    name.is_some_and(|name| match name.strip_prefix('@') {
        Some(category) => {
            category_of(category.as_bytes()).is_some_and(|category| !categories_at(level).contains(category))
        }
        None => {
            any_command(name.split('|').next().unwrap_or(name)).is_some_and(|command| command.level > level)
                // The release of version 6 accepts its own subcommands at version 5.
                || find(name).is_some_and(|command| command.level > level.max(6))
        }
    })
}

/// Whether this is a Redis command or subcommand, even one that Quorate does not implement.
fn is_known(name: &str) -> bool {
    find(name).is_some() || compatibility::entries().any(|entry| entry.name == name)
}

fn has_subcommands(name: &str) -> bool {
    let here = lookup(name.as_bytes()).is_some_and(|command| !command.listed_subcommands().is_empty());
    let is_part = |entry: &str| entry.strip_prefix(name).is_some_and(|rest| rest.starts_with('|'));
    here || compatibility::entries().any(|entry| is_part(entry.name))
}

/// The command of this name, including those that only sessions know.
fn any_command(name: &str) -> Option<&'static Command> {
    lookup(name.as_bytes()).or_else(|| lookup_session_only(name.as_bytes()))
}

/// The command or listed subcommand of this name.
fn find(name: &str) -> Option<&'static Command> {
    let Some((container, word)) = name.split_once('|') else { return any_command(name) };
    let container = lookup(container.as_bytes())?;
    (!container.listed_subcommands().is_empty()).then(|| subcommand(container, word.as_bytes())).flatten()
}

/// Applies a validated rule. A rule about an unimplemented command has no effect.
fn change(allowed: &mut Allowed, allows: bool, what: &str) {
    if let Some(category) = what.strip_prefix('@').and_then(|name| category_of(name.as_bytes())) {
        let of_category = |command: &&Command| command.all_categories().contains(category);
        NUMBERS
            .commands
            .iter()
            .copied()
            .filter(of_category)
            .for_each(|command| set(allowed, command, allows));
    } else if let Some(command) = find(what) {
        set(allowed, command, allows);
    } else if let Some((name, word)) = what.split_once('|')
        && let Some(number) = any_command(name).and_then(number_of)
    {
        allowed.allow_with(number, word);
    }
}

/// Allows or denies a command with all its subcommands.
fn set(allowed: &mut Allowed, command: &'static Command, allows: bool) {
    let with_parts = std::iter::once(command).chain(command.listed_subcommands());
    with_parts.filter_map(number_of).for_each(|number| allowed.set(number, allows));
}

/// The category of this case-insensitive name.
pub(crate) fn category_of(name: &[u8]) -> Option<Categories> {
    let mut known = Categories::all().iter_names();
    known.find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(name)).map(|(_, category)| category)
}

/// The commands and subcommands of a category that COMMAND lists.
pub(crate) fn categories(
    category: Categories,
    with_session_only: bool,
) -> impl Iterator<Item = &'static Command> {
    let listed =
        NUMBERS.commands.iter().copied().take(if with_session_only { usize::MAX } else { NUMBERS.listed });
    listed.filter(move |command| command.all_categories().contains(category))
}

/// Numbers the commands and subcommands of the table, followed by those that only sessions know. The numbers
/// are valid only within this binary.
struct Numbers {
    commands: Vec<&'static Command>,
    /// How many of them are in the table.
    listed: usize,
    /// Pairs of a record's address and its number, sorted for fast lookup. The subcommands of DEBUG have the
    /// number of DEBUG.
    by_address: Vec<(usize, usize)>,
}

static NUMBERS: LazyLock<Numbers> = LazyLock::new(|| {
    let (mut commands, mut by_address) = (Vec::new(), Vec::new());
    for command in table::all() {
        let unlisted = if command.listed_subcommands().is_empty() { command.subcommands } else { &[] };
        by_address.extend(unlisted.iter().map(|part| (address_of(part), commands.len())));
        for one in std::iter::once(command).chain(command.listed_subcommands()) {
            by_address.push((address_of(one), commands.len()));
            commands.push(one);
        }
    }
    let listed = commands.len();
    for command in table::session_only() {
        by_address.push((address_of(command), commands.len()));
        commands.push(command);
    }
    by_address.sort_unstable();
    Numbers { commands, listed, by_address }
});

fn address_of(command: &'static Command) -> usize {
    std::ptr::from_ref(command).addr()
}

fn number_of(command: &'static Command) -> Option<usize> {
    let place = address_of(command);
    let found = NUMBERS.by_address.binary_search_by_key(&place, |(place, _)| *place);
    found.ok().map(|at| NUMBERS.by_address[at].1)
}
