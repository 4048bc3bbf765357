//! The constructors of records. The optional fields have setters of the same name.

use quorate_data::level::OLDEST;

use super::*;

/// What related commands have in common.
#[derive(Clone, Copy)]
pub(crate) struct Family {
    group: Group,
    categories: Categories,
    props: Props,
}

impl Family {
    pub(crate) const fn new(group: Group, categories: Categories, props: Props) -> Self {
        Self { group, categories, props }
    }
}

/// A command that the session executes.
pub(crate) const fn session(family: Family, name: &'static str, arity: i32, flags: Flags) -> Command {
    Command {
        name,
        level: OLDEST,
        arity,
        flags,
        blocks: None,
        keys: &[],
        categories: family.categories,
        since: "1.0.0",
        complexity: "O(1)",
        summary: "",
        old_summary: None,
        group: family.group,
        tips: &[],
        arguments: &[],
        subcommands: &[],
        note: "",
        is_partial: false,
        props: family.props,
        secrets: Secrets::None,
        scans: None,
        search: None,
        old_key_flags: None,
        key_flags_by: None,
        limits: None,
        in_scripts: None,
        nested: Nested::None,
        control: Control::None,
        only_reports: None,
        effects: Effects::VALUE,
        cost: Cost::REPLY.stores_nothing(),
        handler: Handler::Session,
    }
}

/// See [`Handler::Read`].
pub(crate) const fn read(
    of: Family,
    name: &'static str,
    arity: i32,
    flags: Flags,
    cost: Cost,
    run: ReadFn,
) -> Command {
    Command { handler: Handler::Read(run), cost: cost.stores_nothing(), ..session(of, name, arity, flags) }
}

/// See [`Handler::Write`].
pub(crate) const fn write(
    of: Family,
    name: &'static str,
    arity: i32,
    flags: Flags,
    effects: Effects,
    cost: Cost,
    run: WriteFn,
) -> Command {
    Command { handler: Handler::Write(run), effects, cost, ..session(of, name, arity, flags) }
}

/// See [`Handler::Connection`].
pub(crate) const fn connection(
    of: Family,
    name: &'static str,
    arity: i32,
    flags: Flags,
    cost: Cost,
    run: ReadFn,
) -> Command {
    Command {
        handler: Handler::Connection(run),
        cost: cost.stores_nothing(),
        ..session(of, name, arity, flags)
    }
}

/// A command that needs one of these subcommands.
pub(crate) const fn container(
    of: Family,
    name: &'static str,
    flags: Flags,
    subcommands: &'static [Command],
) -> Command {
    Command { handler: Handler::Container, subcommands, ..session(of, name, -2, flags) }
}

impl Command {
    /// Adds properties to those of the family.
    pub(crate) const fn props(self, props: Props) -> Self {
        Self { props: self.props.union(props), ..self }
    }

    pub(crate) const fn partial(self, note: &'static str) -> Self {
        Self { note, is_partial: true, ..self }
    }

    /// Turns a read into [`Handler::ReadOrBlock`].
    pub(crate) const fn or_block(self, effects: Effects, wait: WriteFn) -> Self {
        let Handler::Read(read) = self.handler else { panic!("the command is not a read") };
        Self { handler: Handler::ReadOrBlock { read, wait }, effects, ..self }
    }

    /// Turns a command of the session into [`Handler::SessionOrWrite`].
    pub(crate) const fn or_write(self, effects: Effects, cost: Cost, run: WriteFn) -> Self {
        Self { handler: Handler::SessionOrWrite(run), effects, cost, ..self }
    }
}

macro_rules! setters {
    ($record:ty; $($field:ident: $type:ty $(=> $wrap:ident)?,)*) => {
        impl $record {$(
            pub(crate) const fn $field(self, $field: $type) -> Self {
                Self { $field$(: $wrap($field))?, ..self }
            }
        )*}
    };
}
pub(super) use setters;

setters! {
    Command;
    level: u16,
    blocks: ArgsPredicate => Some,
    keys: &'static [KeySpec],
    categories: Categories,
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
    old_summary: &'static str => Some,
    tips: &'static [&'static str],
    arguments: &'static [Argument],
    only_reports: ArgsPredicate => Some,
    control: Control,
    nested: Nested,
    in_scripts: ReadFn => Some,
    limits: ArgsCheck => Some,
    key_flags_by: KeyFlagsFn => Some,
    old_key_flags: KeyFlags => Some,
    scans: KeyScan => Some,
    search: SearchCommand => Some,
    secrets: Secrets,
    note: &'static str,
    subcommands: &'static [Command],
}
