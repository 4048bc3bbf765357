//! A plain model of values, paths and writes, with random instances. It shares no code with the
//! implementation.

use crate::random::Random;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Null,
    Boolean(bool),
    Integer(i64),
    Text(String),
    Array(Vec<Value>),
    Object(Vec<(String, Value)>),
}
use Value::*;

/// The numbers of the children that lead to a value.
pub(super) type Place = Vec<usize>;

fn name(random: &mut Random) -> String {
    let choices = 1 + random.below(12);
    format!("n{}", random.below(choices))
}

fn small(random: &mut Random) -> i64 {
    let bound = if random.below(3) == 0 { 60 } else { 3 };
    random.below(2 * bound + 1) as i64 - bound as i64
}

fn join(parts: impl Iterator<Item = String>) -> String {
    Vec::from_iter(parts).join(",")
}

impl Value {
    pub(super) fn random(random: &mut Random, depth: u64) -> Self {
        match random.below(if depth == 0 { 4 } else { 12 }) {
            0 if random.below(2) == 0 => Null,
            0 => Boolean(random.below(2) == 0),
            1 if random.below(4) == 0 => Integer(random.next_u64() as i64 >> random.below(64)),
            1 | 2 => Integer(small(random)),
            3 => Text("é\"".repeat(small(random).unsigned_abs() as usize)),
            4 => Array((0..random.below(90)).map(|_| Self::random(random, 0)).collect()),
            5..8 => Array((0..random.below(6)).map(|_| Self::random(random, depth - 1)).collect()),
            _ => (0..random.below(10)).fold(Object(Vec::new()), |mut object, _| {
                *object.member(&name(random)) = Self::random(random, depth - 1);
                object
            }),
        }
    }

    pub(super) fn text(&self) -> String {
        match self {
            Null => "null".into(),
            Boolean(yes) => yes.to_string(),
            Integer(n) => n.to_string(),
            Text(text) => format!("{text:?}"),
            Array(elements) => format!("[{}]", join(elements.iter().map(Self::text))),
            Object(members) => format!(
                "{{{}}}",
                join(members.iter().map(|(name, value)| format!("{name:?}:{}", value.text())))
            ),
        }
    }

    fn children(&self) -> Vec<&Self> {
        match self {
            Array(elements) => elements.iter().collect(),
            Object(members) => members.iter().map(|member| &member.1).collect(),
            _ => Vec::new(),
        }
    }

    pub(super) fn at(&self, place: &[usize]) -> &Self {
        place.iter().fold(self, |value, child| value.children()[*child])
    }

    fn position(&self, name: &str) -> Option<usize> {
        if let Object(members) = self { members.iter().position(|member| member.0 == name) } else { None }
    }

    /// The member of an object, which is added if it is missing.
    fn member(&mut self, name: &str) -> &mut Self {
        let (found, Object(members)) = (self.position(name), self) else { unreachable!() };
        let at = found.unwrap_or(members.len());
        members.extend(found.is_none().then(|| (name.into(), Null)));
        &mut members[at].1
    }

    fn merge(&mut self, patch: &Self) {
        let Object(members) = patch else { return self.clone_from(patch) };
        if !matches!(self, Object(_)) {
            *self = Object(Vec::new());
        }
        for (name, value) in members {
            match (value, &mut *self) {
                (Null, Object(own)) => own.retain(|member| member.0 != *name),
                _ => self.member(name).merge(value),
            }
        }
    }

    /// Rebuilds the value, and passes those at `places` through `change`. `None` removes one.
    fn map(
        &self,
        here: &[usize],
        places: &[Place],
        change: &mut impl FnMut(Self) -> Option<Self>,
    ) -> Option<Self> {
        if !places.iter().any(|place| place.starts_with(here)) {
            return Some(self.clone());
        }
        let mut child = |at, value: &Self| value.map(&[here, &[at]].concat(), places, change);
        let new = match self {
            Array(elements) => {
                Array(elements.iter().enumerate().filter_map(|(at, value)| child(at, value)).collect())
            }
            Object(members) => Object(
                members
                    .iter()
                    .enumerate()
                    .filter_map(|(at, (name, value))| Some((name.clone(), child(at, value)?)))
                    .collect(),
            ),
            scalar => scalar.clone(),
        };
        if places.iter().any(|place| place == here) { change(new) } else { Some(new) }
    }
}

enum Selector {
    Name(String),
    Index(i64),
    Slice(i64, i64, usize),
    All,
    /// A number above the bound, or an object with this member that is not such a number.
    Filter(String, i64),
}

impl Selector {
    fn random(random: &mut Random) -> Self {
        match random.below(9) {
            0..3 => Self::Name(name(random)),
            3 | 4 => Self::Index(small(random)),
            5 => Self::Slice(small(random), small(random), 1 + random.below(3) as usize),
            6 => Self::Filter(name(random), small(random)),
            _ => Self::All,
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Name(name) => format!("'{name}'"),
            Self::Index(index) => index.to_string(),
            Self::Slice(start, end, step) => format!("{start}:{end}:{step}"),
            Self::All => "*".into(),
            Self::Filter(name, bound) => format!("?(@>{bound} || @.{name} && !({bound} < @.{name}))"),
        }
    }

    fn select(&self, value: &Value, here: &[usize]) -> Vec<Place> {
        let (children, is_array) = (value.children(), matches!(value, Array(_)));
        let absolute = |index: &i64| if *index < 0 { index + children.len() as i64 } else { *index };
        let is_selected = |at: usize, child: &Value| match self {
            Self::Name(name) => value.position(name) == Some(at),
            Self::Index(index) => is_array && absolute(index) == at as i64,
            Self::Slice(start, end, step) => {
                is_array && (absolute(start).max(0)..absolute(end)).step_by(*step).any(|n| n == at as i64)
            }
            Self::All => true,
            Self::Filter(name, bound) => {
                let is_above = |value: &Value| matches!(value, Integer(n) if n > bound);
                is_above(child) || child.position(name).is_some_and(|member| !is_above(child.at(&[member])))
            }
        };
        (0..children.len())
            .filter(|at| is_selected(*at, children[*at]))
            .map(|at| [here, &[at]].concat())
            .collect()
    }
}

/// Whether each segment is recursive, and its selectors.
pub(super) struct Path(Vec<(bool, Vec<Selector>)>);

impl Path {
    pub(super) fn random(random: &mut Random) -> Self {
        let segment = |random: &mut Random| {
            (random.below(4) == 0, (0..1 + random.below(5) / 4).map(|_| Selector::random(random)).collect())
        };
        Self((0..random.below(6).div_ceil(2)).map(|_| segment(random)).collect())
    }

    pub(super) fn text(&self) -> String {
        self.0.iter().fold("$".into(), |text, (is_recursive, selectors)| match &selectors[..] {
            [Selector::Name(name)] => format!("{text}{}{name}", if *is_recursive { ".." } else { "." }),
            _ => format!(
                "{text}{}[{}]",
                if *is_recursive { ".." } else { "" },
                join(selectors.iter().map(Selector::text))
            ),
        })
    }

    pub(super) fn is_static(&self) -> bool {
        self.0
            .iter()
            .all(|segment| !segment.0 && matches!(segment.1[..], [Selector::Name(_) | Selector::Index(_)]))
    }

    pub(super) fn places(&self, root: &Value) -> Vec<Place> {
        places(&self.0, root)
    }
}

fn places(segments: &[(bool, Vec<Selector>)], root: &Value) -> Vec<Place> {
    segments.iter().fold(vec![Place::new()], |mut places, (is_recursive, selectors)| {
        if *is_recursive {
            places = places.iter().flat_map(|place| containers(root.at(place), place)).collect();
        }
        places
            .iter()
            .flat_map(|place| selectors.iter().flat_map(|selector| selector.select(root.at(place), place)))
            .collect()
    })
}

fn containers(value: &Value, here: &[usize]) -> Vec<Place> {
    let below = value
        .children()
        .into_iter()
        .enumerate()
        .flat_map(|(at, child)| containers(child, &[here, &[at]].concat()));
    matches!(value, Array(_) | Object(_)).then(|| here.into()).into_iter().chain(below).collect()
}

#[derive(Debug)]
pub(super) enum Write {
    Set(Value),
    Merge(Value),
    Delete,
    Clear,
    Toggle,
    Increment(i64),
    Multiply(i64),
    AppendText(String),
    Insert(Option<i64>, Vec<Value>),
    Pop(i64),
    Trim(i64, i64),
}

impl Write {
    pub(super) fn random(random: &mut Random) -> Self {
        match random.below(14) {
            0 | 1 => Self::Set(Value::random(random, 1)),
            2 | 3 => Self::Merge(Value::random(random, 2)),
            4 => Self::Delete,
            5 => Self::Clear,
            6 => Self::Toggle,
            7 => Self::Increment(small(random)),
            8 => Self::Multiply(small(random)),
            9 => Self::AppendText(name(random)),
            n @ (10 | 11) => Self::Insert(
                (n == 10).then(|| small(random)),
                (0..=small(random).abs()).map(|_| Value::random(random, 0)).collect(),
            ),
            12 => Self::Pop(small(random)),
            _ => Self::Trim(small(random), small(random)),
        }
    }

    /// The new value of the key. `None` if the write fails.
    pub(super) fn run(&self, path: &Path, root: &Value) -> Option<Option<Value>> {
        let (matches, mut succeeds) = (path.places(root), true);
        if matches.is_empty() && matches!(self, Self::Set(_) | Self::Merge(_)) {
            let (last, parents) = path.0.split_last().filter(|_| path.is_static())?;
            let Selector::Name(name) = &last.1[0] else { return None };
            return Some(root.map(&[], &places(parents, root), &mut |mut parent| {
                if let Object(_) = parent {
                    self.change(parent.member(name));
                }
                Some(parent)
            }));
        }
        let new = root.map(&[], &matches, &mut |mut value| {
            succeeds &= self.change(&mut value).is_some();
            (!matches!(self, Self::Delete)).then_some(value)
        });
        succeeds.then_some(new)
    }

    fn change(&self, value: &mut Value) -> Option<()> {
        let len = value.children().len() as i64;
        let absolute = |index: &i64| if *index < 0 { index + len } else { *index };
        match (self, value) {
            (Self::Set(new), value) => value.clone_from(new),
            (Self::Merge(patch), value) => value.merge(patch),
            (Self::Clear, Integer(n)) => *n = 0,
            (Self::Clear, Array(elements)) => elements.clear(),
            (Self::Clear, Object(members)) => members.clear(),
            (Self::Toggle, Boolean(yes)) => *yes = !*yes,
            (Self::Increment(by), Integer(n)) => *n = n.checked_add(*by)?,
            (Self::Multiply(by), Integer(n)) => *n = n.checked_mul(*by)?,
            (Self::AppendText(suffix), Text(text)) => *text += suffix,
            (Self::Insert(index, new), Array(elements)) => {
                let (before, after) =
                    elements.split_at_checked(absolute(&index.unwrap_or(len)).try_into().ok()?)?;
                *elements = [before, new, after].concat();
            }
            (Self::Pop(index), Array(elements)) if len > 0 => {
                _ = elements.remove(absolute(index).clamp(0, len - 1) as usize)
            }
            (Self::Trim(start, stop), Array(elements)) => {
                *elements = elements
                    .drain(..)
                    .take(absolute(stop).max(0) as usize + 1)
                    .skip(absolute(start).max(0) as usize)
                    .collect();
            }
            _ => {}
        }
        Some(())
    }
}
