//! Searches within a circle, a rectangle or a polygon: GEOSEARCH, and its predecessor GEORADIUS.

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::number::{parse_f64, parse_i64};
use quorate_data::size::Size;
use quorate_data::types::sorted_set::{ScoredMember, SortedSet};
use quorate_data::value::Value;

use super::geohash::Point;
use super::geometry::{Shape, distance};
use super::polygon::Polygon;
use super::{Outcome, parse_point, parse_unit, reply_distance, reply_point};
use crate::command::cost::Inputs;
use crate::command::estimates::{SORT_STEPS, new_sorted_set};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::command::types::sorted_sets;
use crate::state::requests::budget::Charge;

/// Which search command was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Radius { may_store: bool },
    RadiusByMember { may_store: bool },
    Search,
    SearchStore,
}

impl Form {
    fn is_search(self) -> bool {
        matches!(self, Self::Search | Self::SearchStore)
    }

    /// Whether the words STORE and STOREDIST name a key.
    fn may_store(self) -> bool {
        matches!(self, Self::Radius { may_store: true } | Self::RadiusByMember { may_store: true })
    }

    /// The argument index of the source key.
    fn source(self) -> usize {
        if self == Self::SearchStore { 2 } else { 1 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CenterIs {
    Member,
    Point,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Any,
    Ascending,
    Descending,
}

/// A parsed search.
struct Query<'a> {
    form: Form,
    center: Option<Point>,
    shape: Option<Shape>,
    /// Replaces the shape, and determines the center.
    polygon: Option<Polygon>,
    /// How the center of a GEOSEARCH was given. `center` stays unset if the key is missing.
    center_is: Option<CenterIs>,
    meters_per_unit: f64,
    with_distance: bool,
    with_hash: bool,
    with_point: bool,
    order: Order,
    /// The maximum number of results; 0 is unlimited.
    count: usize,
    /// ANY: stop at `count` matches, even if they are not the nearest.
    any: bool,
    /// The destination key.
    store: Option<&'a [u8]>,
    /// STOREDIST: store distances as scores.
    store_distances: bool,
}

/// A search result.
struct Found<'a> {
    member: &'a [u8],
    score: f64,
    point: Point,
    /// In meters.
    distance: f64,
}

/// The arguments of a search, and the sorted set that it scans.
struct Source<'a, 's> {
    args: &'s [&'a [u8]],
    rules: &'s EncodingRules,
    level: &'static Behaviour,
    set: Option<&'s SortedSet>,
}

impl<'a> Query<'a> {
    fn parse(form: Form, source: &Source<'a, '_>) -> Result<Self, CommandError> {
        let mut query = Self {
            form,
            center: None,
            shape: None,
            polygon: None,
            center_is: None,
            meters_per_unit: 1.0,
            with_distance: false,
            with_hash: false,
            with_point: false,
            order: Order::Any,
            count: 0,
            any: false,
            store: None,
            store_distances: false,
        };
        let args = source.args;
        let options = match form {
            Form::Radius { .. } => {
                query.center = Some(parse_point(args[2], args[3])?);
                query.parse_radius(args[4], args[5])?;
                &args[6..]
            }
            Form::RadiusByMember { .. } => {
                if source.set.is_some() {
                    query.center = source.find(args[2])?;
                    query.parse_radius(args[3], args[4])?;
                }
                &args[5..]
            }
            Form::Search => &args[2..],
            Form::SearchStore => {
                query.store = Some(args[1]);
                &args[3..]
            }
        };
        query.parse_options(options, source)?;
        query.check(args[0])?;
        Ok(query)
    }

    fn parse_options(&mut self, options: &[&'a [u8]], source: &Source<'a, '_>) -> Outcome {
        let mut rest = options;
        while let [option, after @ ..] = rest {
            let taken = self.parse_option(&option.to_ascii_lowercase(), after, source)?;
            rest = &after[taken..];
        }
        Ok(())
    }

    /// Parses one option, and returns the number of arguments that it consumed.
    fn parse_option(
        &mut self,
        option: &[u8],
        after: &[&'a [u8]],
        source: &Source<'a, '_>,
    ) -> Result<usize, CommandError> {
        const COUNT: CommandError = CommandError::fixed("ERR COUNT must be > 0");
        match (option, after) {
            (b"withdist", _) => self.with_distance = true,
            (b"withhash", _) => self.with_hash = true,
            (b"withcoord", _) => self.with_point = true,
            (b"any", _) => self.any = true,
            (b"asc", _) => self.order = Order::Ascending,
            (b"desc", _) => self.order = Order::Descending,
            (b"count", [count, ..]) => {
                let count = parse_i64(count).ok_or(CommandError::NOT_AN_INTEGER)?;
                self.count = usize::try_from(count).ok().filter(|&count| count > 0).ok_or(COUNT)?;
                return Ok(1);
            }
            (b"store" | b"storedist", [key, ..]) if self.form.may_store() => {
                self.store = Some(key);
                self.store_distances = option == b"storedist";
                return Ok(1);
            }
            (b"storedist", _) if self.form == Form::SearchStore => self.store_distances = true,
            _ if self.form.is_search() => return self.parse_area(option, after, source),
            _ => return Err(CommandError::SYNTAX),
        }
        Ok(0)
    }

    /// Parses the center or the shape of a GEOSEARCH.
    fn parse_area(
        &mut self,
        option: &[u8],
        after: &[&'a [u8]],
        source: &Source<'a, '_>,
    ) -> Result<usize, CommandError> {
        let is_point = self.center_is == Some(CenterIs::Point);
        let is_member = self.center_is == Some(CenterIs::Member);
        match (option, after) {
            (b"bypolygon", _)
                if source.level.has_newer_options && self.center_is.is_none() && self.shape.is_none() =>
            {
                let (polygon, taken) = Polygon::parse(after)?;
                (self.center, self.polygon) = (Some(polygon.center()), Some(polygon));
                Ok(taken)
            }
            _ if self.polygon.is_some() => Err(CommandError::SYNTAX),
            (b"frommember", [member, ..]) if !is_point => {
                self.center_is = Some(CenterIs::Member);
                self.center = source.find(member)?;
                Ok(1)
            }
            (b"fromlonlat", [longitude, latitude, ..]) if !is_member => {
                self.center_is = Some(CenterIs::Point);
                self.center = Some(parse_point(longitude, latitude)?);
                Ok(2)
            }
            (b"byradius", [radius, unit, ..]) if !matches!(self.shape, Some(Shape::Rectangle { .. })) => {
                self.parse_radius(radius, unit)?;
                Ok(2)
            }
            (b"bybox", [width, height, unit, ..]) if !matches!(self.shape, Some(Shape::Circle { .. })) => {
                self.parse_box(width, height, unit)?;
                Ok(3)
            }
            _ => Err(CommandError::SYNTAX),
        }
    }

    fn parse_radius(&mut self, radius: &[u8], unit: &[u8]) -> Outcome {
        const NOT_NUMERIC: CommandError = CommandError::fixed("ERR need numeric radius");
        const NEGATIVE: CommandError = CommandError::fixed("ERR radius cannot be negative");
        let radius = parse_f64(radius).ok_or(NOT_NUMERIC)?;
        if radius < 0.0 {
            return Err(NEGATIVE);
        }
        self.meters_per_unit = parse_unit(unit)?;
        self.shape = Some(Shape::Circle { radius: radius * self.meters_per_unit });
        Ok(())
    }

    fn parse_box(&mut self, width: &[u8], height: &[u8], unit: &[u8]) -> Outcome {
        const NOT_NUMERIC_WIDTH: CommandError = CommandError::fixed("ERR need numeric width");
        const NOT_NUMERIC_HEIGHT: CommandError = CommandError::fixed("ERR need numeric height");
        const NEGATIVE: CommandError = CommandError::fixed("ERR height or width cannot be negative");
        let width = parse_f64(width).ok_or(NOT_NUMERIC_WIDTH)?;
        let height = parse_f64(height).ok_or(NOT_NUMERIC_HEIGHT)?;
        if width < 0.0 || height < 0.0 {
            return Err(NEGATIVE);
        }
        let unit = parse_unit(unit)?;
        self.meters_per_unit = unit;
        self.shape = Some(Shape::Rectangle { width: width * unit, height: height * unit });
        Ok(())
    }

    /// Validates the combination of options. `name` is the command name as the client sent it.
    fn check(&self, name: &[u8]) -> Outcome {
        const ANY_WITHOUT_COUNT: CommandError =
            CommandError::fixed("ERR the ANY argument requires COUNT argument");
        if self.store.is_some() && (self.with_distance || self.with_hash || self.with_point) {
            let what =
                if self.form == Form::SearchStore { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            return Err(CommandError::new(format!(
                "ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )));
        }
        let name = String::from_utf8_lossy(name);
        let needs_shape = self.form.is_search() && self.polygon.is_none();
        if needs_shape && self.center_is.is_none() {
            return Err(CommandError::new(format!(
                "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}"
            )));
        }
        if needs_shape && self.shape.is_none() {
            return Err(CommandError::new(format!(
                "ERR exactly one of BYRADIUS and BYBOX can be specified for {name}"
            )));
        }
        if self.any && self.count == 0 { Err(ANY_WITHOUT_COUNT) } else { Ok(()) }
    }

    /// The ranks of the members in the cells that cover the area.
    fn candidates(&self, set: &SortedSet) -> impl Iterator<Item = std::ops::Range<usize>> {
        let cells = match (self.center, self.shape, &self.polygon) {
            (Some(center), Some(shape), _) => shape.cells(center),
            (Some(_), _, Some(polygon)) => polygon.cells().into(),
            _ => Default::default(),
        };
        cells.into_iter().map(|cell| {
            let (first, end) = cell.scores();
            set.position(|_, score| score < first)..set.position(|_, score| score < end)
        })
    }

    /// The work of testing one member.
    fn test_steps(&self) -> u64 {
        DISTANCE_STEPS + self.polygon.as_ref().map_or(0, |polygon| polygon.vertex_count() as u64 / 4)
    }

    /// The members within the shape, sorted and limited as requested.
    fn run<'s>(&self, set: &'s SortedSet, reply: &mut Reply<'_>) -> Vec<Found<'s>> {
        let Some(center) = self.center else { return Vec::new() };
        let enough = if self.any { self.count } else { usize::MAX };
        let mut all = Vec::new();
        let mut tested = 0;
        for ranks in self.candidates(set) {
            let found = set.range(ranks, false).filter_map(|(member, score)| {
                tested += 1;
                let point = Point::of_score(score);
                let distance = match &self.polygon {
                    Some(polygon) => polygon.contains(point).then(|| distance(center, point))?,
                    None => self.shape?.distance_within(center, point)?,
                };
                Some(Found { member, score, point, distance })
            });
            all.extend(found.take(enough - all.len()));
        }
        reply.set_scanned(tested * self.test_steps() + all.len() as u64 * SORT_STEPS);
        let order = match self.order {
            // COUNT without ANY returns the nearest.
            Order::Any if self.count > 0 && !self.any => Order::Ascending,
            order => order,
        };
        match order {
            Order::Any => {}
            Order::Ascending => all.sort_by(|a, b| a.distance.total_cmp(&b.distance)),
            Order::Descending => all.sort_by(|a, b| b.distance.total_cmp(&a.distance)),
        }
        if self.count > 0 {
            all.truncate(self.count);
        }
        all
    }

    fn reply(&self, reply: &mut Reply<'_>, found: &[Found<'_>]) {
        let details = [self.with_distance, self.with_hash, self.with_point];
        let details = details.into_iter().filter(|&wanted| wanted).count();
        reply.array(found.len());
        for place in found {
            if details > 0 {
                reply.array(1 + details);
            }
            reply.bulk(place.member);
            if self.with_distance {
                reply_distance(reply, place.distance / self.meters_per_unit);
            }
            if self.with_hash {
                reply.int(place.score as i64);
            }
            if self.with_point {
                reply_point(reply, place.point);
            }
        }
    }

    fn scored(&self, found: &[Found<'_>]) -> Vec<ScoredMember> {
        let score = |place: &Found<'_>| {
            if self.store_distances { place.distance / self.meters_per_unit } else { place.score }
        };
        found.iter().map(|place| ScoredMember::from((place.member, score(place)))).collect()
    }
}

impl Source<'_, '_> {
    /// The location of a member. `None`, not an error, if the key is missing.
    fn find(&self, member: &[u8]) -> Result<Option<Point>, CommandError> {
        const NO_MEMBER: CommandError = CommandError::fixed("ERR could not decode requested zset member");
        let Some(set) = self.set else { return Ok(None) };
        let score = set.score(self.rules, member).ok_or(NO_MEMBER)?;
        Ok(Some(Point::of_score(score)))
    }
}

fn read(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, form: Form) -> Outcome {
    let set = ctx.get_sorted_set(ctx.arg(form.source()))?;
    let query = Query::parse(
        form,
        &Source { args: ctx.args, rules: &ctx.rules(), level: ctx.keyspace.level(), set },
    )?;
    let found = set.map_or_else(Vec::new, |set| query.run(set, reply));
    query.reply(reply, &found);
    Ok(())
}

fn write(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, form: Form) -> Outcome {
    let set = ctx.get_sorted_set(ctx.arg(form.source()))?;
    let query = Query::parse(
        form,
        &Source { args: ctx.args, rules: &ctx.rules(), level: ctx.keyspace.level(), set },
    )?;
    let found = set.map_or_else(Vec::new, |set| query.run(set, reply));
    match query.store {
        None => query.reply(reply, &found),
        Some(key) => {
            let all = query.scored(&found);
            let event = if form.is_search() { "geosearchstore" } else { "georadiusstore" };
            sorted_sets::store(ctx, reply, event, key, all);
        }
    }
    Ok(())
}

/// `GEOSEARCH key FROMMEMBER member | FROMLONLAT longitude latitude BYRADIUS radius unit | BYBOX width height
/// unit [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]`
///
/// `BYPOLYGON count longitude latitude ...` replaces both the center and the shape.
pub(crate) fn geosearch(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    read(ctx, reply, Form::Search)
}

/// `GEOSEARCHSTORE destination source ... [STOREDIST]`, otherwise like GEOSEARCH.
pub(crate) fn geosearchstore(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    write(ctx, reply, Form::SearchStore)
}

/// `GEORADIUS key longitude latitude radius unit [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC |
/// DESC] [STORE key | STOREDIST key]`
pub(crate) fn georadius(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    write(ctx, reply, Form::Radius { may_store: true })
}

/// GEORADIUS without STORE and STOREDIST.
pub(crate) fn georadius_ro(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    read(ctx, reply, Form::Radius { may_store: false })
}

/// `GEORADIUSBYMEMBER key member radius unit ...`, otherwise like GEORADIUS.
pub(crate) fn georadiusbymember(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    write(ctx, reply, Form::RadiusByMember { may_store: true })
}

/// GEORADIUSBYMEMBER without STORE and STOREDIST.
pub(crate) fn georadiusbymember_ro(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    read(ctx, reply, Form::RadiusByMember { may_store: false })
}

/// The index of the destination key of GEORADIUS or GEORADIUSBYMEMBER, which follows the last STORE or
/// STOREDIST. `None` if that option is not the one that `DISTANCES` selects.
pub(crate) fn stored_position<const OPTIONS: usize, const DISTANCES: bool>(args: &[&[u8]]) -> Option<usize> {
    let (mut i, mut found) = (OPTIONS, None);
    while let Some(option) = args.get(i) {
        i += match option.to_ascii_lowercase().as_slice() {
            b"count" => 2,
            option @ (b"store" | b"storedist") => {
                found = Some((i + 1, option == b"storedist"));
                2
            }
            _ => 1,
        };
    }
    found.filter(|&(at, distances)| at < args.len() && distances == DISTANCES).map(|(at, _)| at)
}

/// The work of decoding a position and computing its distance.
const DISTANCE_STEPS: u64 = 10;

/// The charge of a search, if all members of its cells match.
fn estimate(inputs: &Inputs<'_>, form: Form) -> Charge {
    let Some(Value::SortedSet(set)) = inputs.get(inputs.args[form.source()]) else {
        return Charge::default();
    };
    let keyspace = inputs.keyspace;
    let source = Source {
        args: inputs.args,
        rules: &keyspace.settings.rules,
        level: keyspace.level(),
        set: Some(set),
    };
    let Ok(query) = Query::parse(form, &source) else { return Charge::default() };

    let is_stored = query.store.is_some();
    query.candidates(set).fold(Charge::default(), |charge, ranks| {
        let count = Size { elements: ranks.len() as u64, ..Size::default() };
        let members = if is_stored { sorted_sets::size_of_ranks(set, ranks) } else { count };
        charge.plus(new_sorted_set(is_stored, members, members.elements * query.test_steps()))
    })
}

/// The charge of GEOSEARCH and GEOSEARCHSTORE.
pub(crate) fn estimate_search(inputs: &Inputs<'_>) -> Charge {
    estimate(inputs, if inputs.command.is_write() { Form::SearchStore } else { Form::Search })
}

/// The charge of GEORADIUS and its read-only variant.
pub(crate) fn estimate_radius(inputs: &Inputs<'_>) -> Charge {
    estimate(inputs, Form::Radius { may_store: inputs.command.is_write() })
}

/// The charge of GEORADIUSBYMEMBER and its read-only variant.
pub(crate) fn estimate_radius_by_member(inputs: &Inputs<'_>) -> Charge {
    estimate(inputs, Form::RadiusByMember { may_store: inputs.command.is_write() })
}
