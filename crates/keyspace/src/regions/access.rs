//! In which region a command may run. The session routes by this, and apply checks it again, because the
//! table may have changed meanwhile.

use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::stream::StreamId;
use quorate_data::value::Value;
use quorate_inject::inject;
use quorate_script::Sha;

use crate::command::admission::Route;
use crate::command::routing::{resolve_any, unwrap_once};
use crate::command::{
    Change, Command, Control, Flags, Handler, Nested, Props, Region, ScriptSource, Secrets,
};
use crate::state::catalog::users::NODE_USER;
use crate::state::keyspace::Keyspace;
use crate::state::regions::history::KeyId;
use crate::state::regions::table::{Destination, Placement, SLOTS, Scope, Service, slot_of};

/// The sequence numbers of stream IDs that a region uses within one millisecond.
const STREAM_SEQUENCES: u64 = 1_000_000;

const TOO_MANY_EFFECTS: CommandError = CommandError::fixed(
    "CLUSTERDOWN OVERLOADED the command was not applied: the writes before it have produced too many changes \
     for the other regions. Try again",
);
const JOINING: CommandError =
    CommandError::fixed("LOADING this region is loading its first copy of the data. Nothing was applied");
const REMOVED: CommandError = CommandError::fixed(
    "CLUSTERDOWN REGION the command was not applied: this region was removed from its group. See QUORATE \
     REGION JOIN and LEAVE",
);
const FORKED: CommandError = CommandError::fixed(
    "CLUSTERDOWN REGION the command was not applied: this region was recovered or rolled back, and is no \
     member of its group until it joins again. See QUORATE REGION JOIN and LEAVE",
);
const MOVING: CommandError = CommandError::fixed(
    "CLUSTERDOWN REGION the command was not applied: the writers of its keys are changing",
);
const NO_COMMON_WRITER: CommandError = CommandError::fixed("CROSSREGION no region writes all of these keys");
const NO_HOME: CommandError = CommandError::fixed(
    "NOHOME locks, job queues, sagas and consumer groups need a key with one writer: see QUORATE REGION \
     WRITERS",
);
const FILTER_HAS_NO_HOME: CommandError = CommandError::fixed(
    "NOHOME cuckoo filters and BF.LOADCHUNK need a key with one writer: see QUORATE REGION WRITERS",
);
const NO_SWAP: CommandError =
    CommandError::fixed("CROSSREGION SWAPDB is not available with active-active regions");
const FOREIGN_KEYS: CommandError = CommandError::fixed(
    "CROSSREGION the command would change keys that this region does not write: see QUORATE REGION WRITERS",
);

/// Whether a command may have effects.
fn may_write(command: &Command) -> bool {
    command.is_write() && !command.flags.contains(Flags::READONLY)
}

/// The command that does the work, and its keys.
fn subject<'a>(
    command: &'static Command,
    args: &'a [&'a [u8]],
) -> (&'static Command, impl Iterator<Item = &'a [u8]> + Clone) {
    let (command, args) = match command.nested {
        Nested::Once => {
            resolve_any(unwrap_once(args)).map_or((command, args), |inner| (inner, unwrap_once(args)))
        }
        _ => (command, args),
    };

    let is_data =
        matches!(command.handler, Handler::Read(_) | Handler::Write(_) | Handler::ReadOrBlock { .. });
    let positions =
        (is_data || command.control == Control::Watch).then(|| command.key_positions(args).ok()).flatten();
    (command, positions.unwrap_or_default().into_iter().map(move |at| args[at]))
}

/// The text before the `*` in each pattern of a SORT.
fn sort_prefixes<'a>(args: &'a [&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
    let names_pattern = |word: &[u8]| word.eq_ignore_ascii_case(b"by") || word.eq_ignore_ascii_case(b"get");
    let patterns = args.array_windows().filter(move |[option, _]| names_pattern(option));
    patterns.filter_map(|[_, pattern]| Some(&pattern[..pattern.iter().position(|byte| *byte == b'*')?]))
}

impl Placement {
    /// The regions in which a command may run.
    #[must_use]
    pub fn scope(&self, command: &'static Command, args: &[&[u8]]) -> Scope {
        self.scope_of_keys(command, args).and(self.scope_of_session(command, args))
    }

    /// Of several writers, only one runs the requests of a ONCE session, so that a retry finds the result.
    fn scope_of_session(&self, command: &Command, args: &[&[u8]]) -> Scope {
        if command.nested == Nested::Once
            && self.routes_sessions
            && let [_, token, ..] = args
            && let Some(token) = parse_i64(token)
        {
            Scope::of_session(token as u64)
        } else {
            Scope::ANYWHERE
        }
    }

    fn scope_of_keys(&self, command: &'static Command, args: &[&[u8]]) -> Scope {
        let (command, keys) = subject(command, args);
        if command.has(Props::PRIMARY_REGION) {
            return self.scope_of_primary().defining();
        }

        let writes = !command.flags.contains(Flags::READONLY) && command.control != Control::Watch;
        let scope = keys.fold(Scope::ANYWHERE, |scope, key| scope.and(self.scope_of_key(key, writes)));
        if !command.has(Props::KEY_PATTERNS) {
            return scope;
        }

        // SORT reads keys that it does not name.
        sort_prefixes(args).fold(scope, |scope, prefix| scope.and(self.scope_of_key(prefix, false)))
    }

    /// Whether a command uses something that every region has a copy of: a shared key, the users or the
    /// functions.
    #[must_use]
    pub fn uses_copies(&self, command: &'static Command, args: &[&[u8]]) -> bool {
        let (command, mut keys) = subject(command, args);
        command.has(Props::PRIMARY_REGION) || keys.any(|key| self.is_shared(key))
    }

    /// Whether this is the primary region.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.is_active() && self.table.primary == self.me
    }

    /// Checks that a change of the users, the functions or the indexes would replace none that this region
    /// lacks.
    ///
    /// # Errors
    /// If this region has taken over from the primary, and a member has not confirmed that.
    pub fn check_has_definitions(&self) -> Result<(), CommandError> {
        let Some(region) = self.awaited else { return Ok(()) };
        Err(CommandError::new(format!(
            "CLUSTERDOWN REGION the command was not applied: region {} may have later users, functions and \
             indexes. Repeat it when that region is connected. Removing that region would void its \
             unreplicated writes: stop its clients first, and see \"Lose a region\" in the manual",
            self.name_of(region)
        )))
    }

    /// Whether a command runs in this region now.
    #[must_use]
    pub fn runs_here(&self, command: &'static Command, args: &[&[u8]]) -> bool {
        self.is_active() && self.destination(self.scope(command, args)) == Destination::Here
    }

    fn writes_all_keys(&self) -> bool {
        self.is_active() && self.table.rules.0.iter().all(|(prefix, _)| self.may_write(prefix))
    }

    /// The scope of a change of the table, the users or the functions.
    #[must_use]
    pub fn scope_of_primary(&self) -> Scope {
        Scope::only(self.table.primary)
    }

    /// The name of the primary region.
    #[must_use]
    pub fn primary(&self) -> &str {
        self.name_of(self.table.primary)
    }

    /// The name of a member.
    #[must_use]
    pub fn name_of(&self, region: super::RegionId) -> &str {
        self.table.member(region).map_or("", |member| &member.name)
    }

    /// Checks that this region serves data.
    ///
    /// # Errors
    /// If it is joining its group, or is no member.
    pub fn check_active(&self) -> Result<(), CommandError> {
        self.refusal(Scope::ANYWHERE, Route::Direct).map_or(Ok(()), Err)
    }

    /// The error for a command with this scope, unless it may run here.
    pub(crate) fn refusal(&self, scope: Scope, route: Route) -> Option<CommandError> {
        match (self.service, self.destination(scope)) {
            _ if scope == Scope::ANYWHERE && self.is_active() => None,
            (Service::Joining, _) => Some(JOINING),
            (Service::Removed, _) => Some(REMOVED),
            (Service::Forked, _) => Some(FORKED),
            (_, Destination::Here) => None,
            (_, Destination::Nowhere) => Some(NO_COMMON_WRITER),
            (_, Destination::Region(home)) if route == Route::Script => Some(CommandError::new(format!(
                "CROSSREGION the script uses a key of region {}: declare it in KEYS",
                self.name_of(home)
            ))),
            (_, Destination::Wait) if scope.defines && self.awaited.is_some() => {
                self.check_has_definitions().err()
            }
            (_, Destination::Wait | Destination::Region(_)) => Some(MOVING),
        }
    }
}

impl Keyspace {
    /// The placement of keys, if this cluster is an active-active region.
    #[inline]
    #[must_use]
    pub fn placement(&self) -> Option<&Arc<Placement>> {
        self.observers.regions.as_ref().map(|regions| &regions.placement)
    }

    /// Checks that the keys are not just a part of a first copy. A removed region passes, because its keys
    /// are a state that it has had.
    ///
    /// # Errors
    /// If this region is joining its group.
    pub fn check_not_joining(&self) -> Result<(), CommandError> {
        if self.is_joining() { Err(JOINING) } else { Ok(()) }
    }

    /// Checks that a command may run in this region now.
    #[inline]
    pub(crate) fn check_region(
        &self,
        user: u64,
        route: Route,
        command: &'static Command,
        args: &[&[u8]],
    ) -> Result<(), CommandError> {
        match self.placement() {
            Some(placement) if !command.flags.contains(Flags::INTERNAL) => {
                self.check_placement(placement, user, route, command, args)
            }
            _ => Ok(()),
        }
    }

    /// A short command can have a whole collection as its effect.
    fn has_too_many_effects(&self) -> bool {
        self.level().measures_contents
            && self.regions().is_some_and(|regions| {
                regions.closed_bytes + regions.core.open.len() > self.settings.changes_bytes_max()
            })
    }

    #[inline(never)]
    fn check_placement(
        &self,
        placement: &Placement,
        user: u64,
        route: Route,
        command: &'static Command,
        args: &[&[u8]],
    ) -> Result<(), CommandError> {
        let (inner, keys) = subject(command, args);
        if route == Route::Direct && self.has_too_many_effects() && may_write(inner) {
            return Err(TOO_MANY_EFFECTS);
        }

        if inner.effects.change == Change::SwapDb {
            return Err(NO_SWAP);
        }
        if inner.has(Props::CREATES_ANY_KEY) && !placement.writes_all_keys() {
            return Err(FOREIGN_KEYS);
        }

        // A node applies the users of its configuration file at its start. The handler skips them unless
        // this region may change the users.
        if inner.secrets == Secrets::AclRules && user == NODE_USER {
            return Ok(());
        }
        let runs_anywhere = !inner.has(Props::PRIMARY_REGION) && keys.clone().next().is_none();
        if runs_anywhere {
            return Ok(());
        }

        if let Some(refusal) = placement.refusal(placement.scope(command, args), route) {
            return Err(refusal);
        }

        if self.lacks_home(placement, inner, keys) {
            return Err(if inner.effects.region == Region::Command { FILTER_HAS_NO_HOME } else { NO_HOME });
        }
        Ok(())
    }

    /// Whether a command would use a shared key for something that needs a single writer.
    fn lacks_home<'a>(
        &self,
        placement: &Placement,
        command: &Command,
        mut keys: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> bool {
        // EXTEND and RELEASE also take the token of a cache lease, which is local.
        let is_claim = command.props.contains(Props::LEASE | Props::CHECKS_TOKEN);
        let may_need_home = command.is_write() && (is_claim || command.has(Props::NEEDS_HOME));
        let needs_home = |key: &[u8]| placement.is_shared(key) && (!is_claim || self.holds_claims(key));
        if may_need_home && keys.clone().any(needs_home) {
            return true;
        }

        // A copy must not bring a lock or a queue to a shared key either.
        command.has(Props::COPIES_KEY)
            && match (keys.next(), keys.next(), keys.next()) {
                (Some(from), Some(to), None) => placement.is_shared(to) && self.holds_claims(from),
                _ => false,
            }
    }

    /// Whether a key is a lock or a queue in any database.
    fn holds_claims(&self, key: &[u8]) -> bool {
        let mut records = (0..self.databases()).filter_map(|db| self.live(db, self.hash(key), key));
        records.any(|record| matches!(record.value, Value::Lock(_) | Value::Queue(_)))
    }

    /// Called before a transaction with these command lines and watched keys. Returns an error unless all of
    /// it may run in this region now.
    pub(crate) fn refuses_transaction<'a>(
        &mut self,
        lines: impl Iterator<Item = &'a [&'a [u8]]>,
        watched: impl Iterator<Item = &'a [u8]>,
    ) -> Option<CommandError> {
        let placement = self.placement()?.clone();
        let watched = Vec::from_iter(watched);
        let commands = lines.filter_map(|args| Some(placement.scope(resolve_any(args)?, args)));
        let scope = commands
            .chain(watched.iter().map(|key| placement.scope_of_key(key, false)))
            .fold(Scope::ANYWHERE, Scope::and);
        self.begin_transaction_in_region(scope, &watched);
        if scope == Scope::ANYWHERE {
            return None;
        }

        let refusal = placement.refusal(scope, Route::Transaction);
        let refusal = refusal.or(self.has_too_many_effects().then_some(TOO_MANY_EFFECTS))?;
        Some(CommandError::new(format!("EXECABORT Transaction discarded because of: {}", refusal.text())))
    }

    /// Checks that this region writes all keys of these databases.
    pub(crate) fn check_flush_in_region(
        &self,
        databases: std::ops::Range<usize>,
    ) -> Result<(), CommandError> {
        let Some(placement) = self.placement() else { return Ok(()) };
        let mut records = self.databases[databases].iter().flat_map(|database| database.table.iter_from(0));
        let is_own =
            records.all(|(_, record)| placement.may_write(record.key.as_bytes()) || self.is_expired(record));
        if is_own && placement.is_active() { Ok(()) } else { Err(FOREIGN_KEYS) }
    }

    /// Whether this cluster may change the users now.
    #[must_use]
    pub fn owns_users(&self) -> bool {
        self.placement().is_none_or(|placement| placement.is_primary() && placement.awaited.is_none())
    }

    /// Whether this cluster may write a key now, for instance to evict it.
    pub(crate) fn writes_key(&self, key: &[u8]) -> bool {
        self.placement().is_none_or(|placement| placement.may_write(key))
    }

    /// Whether this cluster may choose a key for eviction. Nothing tells whether a region that is cut off
    /// uses a shared key, so only a key that it cannot have is evicted meanwhile (R172).
    #[must_use]
    pub fn may_evict(&self, db: usize, key: &[u8]) -> bool {
        let Some(regions) = self.regions() else { return true };
        if !self.writes_key(key) {
            return false;
        }
        if !regions.is_partitioned() || !self.is_shared(key) {
            return true;
        }

        // The key must have been missing when the partition began.
        let oldest = regions.checkpoint.as_ref().unwrap_or(&regions.live);
        oldest.keys.get(KeyId { hash: self.hash(key), db, key }).is_some_and(|history| history.base.is_none())
    }

    /// Whether several active-active regions write a key.
    #[must_use]
    pub fn is_shared(&self, key: &[u8]) -> bool {
        self.placement().is_some_and(|placement| placement.is_shared(key))
    }

    /// Whether this cluster fires the timers of a key, and appends captured changes to it (R155).
    pub(crate) fn is_home_of(&self, key: &[u8]) -> bool {
        inject!(JobsRunInEveryRegion => return true);
        self.placement().is_none_or(|placement| placement.is_home(key))
    }

    /// The lowest ID that this region gives a new entry of a shared stream now. IDs then sort as their
    /// effects do.
    pub(crate) fn first_stream_id(&self, key: &[u8]) -> Option<StreamId> {
        let placement = self.placement().filter(|placement| placement.is_shared(key))?;
        Some(StreamId::new(self.time_ms(), u64::from(placement.me) * STREAM_SEQUENCES))
    }

    /// The first fencing token from `least` on that no other region issues.
    pub(crate) fn own_token(&self, least: u64) -> u64 {
        let Some(placement) = self.placement() else { return least };

        let slots = u64::from(SLOTS);
        let slot = u64::from(slot_of(placement.me));
        let token = least + (slot + slots - least % slots) % slots;
        debug_assert_eq!(token % slots, slot, "two regions never issue the same token");
        token
    }

    /// The source of the script that an EVALSHA names, if this region has it. Regions do not share their
    /// script caches.
    #[must_use]
    pub fn script_source(&self, args: &[&[u8]]) -> Option<Arc<[u8]>> {
        let args = unwrap_once(args);
        resolve_any(args).filter(|command| command.nested == Nested::Script(ScriptSource::Sha))?;
        self.scripts.source(&Sha::parse(args[1])?)
    }
}
