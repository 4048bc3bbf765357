//! The load to generate, parsed from the command line.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_resp::encode_command;

const USAGE: &str = "usage: load [etcd:]HOST:PORT[,HOST:PORT...] [NAME=VALUE...] -- WORD... [\\; WORD...]";
/// The text in a word that is replaced by the number of a random key.
const PLACEHOLDER: &str = "############";

/// The options and the request.
pub(crate) struct Plan {
    /// The clients are divided among these addresses.
    pub(crate) addresses: Vec<String>,
    pub(crate) clients: u64,
    /// The number of requests that a client sends at once.
    pub(crate) pipeline: u64,
    pub(crate) time: Duration,
    /// If not 0, the addresses take turns of this length, in a random order.
    pub(crate) turn: Duration,
    /// If not 0, each pipeline ends with `WAIT n 0`.
    pub(crate) wait: u64,
    /// The offered load in requests per second, or 0 for as fast as possible.
    pub(crate) rate: f64,
    /// The commands of one request.
    pub(crate) commands: Vec<Vec<String>>,
    keys: u64,
    /// Whether key `n` is chosen with a probability proportional to `1 / n`, instead of uniformly.
    is_zipf: bool,
    /// Whether all placeholders of a request get the same number.
    has_one_key: bool,
    /// The encoded request, and the positions of its placeholders.
    template: (Vec<u8>, Vec<usize>),
}

impl Plan {
    pub(crate) fn parse(arguments: &[String]) -> Result<Self, String> {
        let [addresses, rest @ ..] = arguments else { return Err(USAGE.into()) };
        let (options, words) = rest.split_at(rest.iter().position(|word| word == "--").ok_or(USAGE)?);
        let mut given = BTreeMap::new();
        for option in options {
            let (name, value) = option.split_once('=').ok_or(USAGE)?;
            given.insert(name, value.parse::<f64>().map_err(|error| format!("{option}: {error}"))?);
        }
        let mut option = |name, default| given.remove(name).unwrap_or(default);
        let commands: Vec<_> = words[1..].split(|word| word == ";").map(<[String]>::to_vec).collect();
        let plan = Self {
            addresses: addresses.split(',').map(str::to_owned).collect(),
            clients: option("clients", 50.0) as u64,
            pipeline: option("pipeline", 1.0) as u64,
            time: Duration::from_secs_f64(option("seconds", 1.0)),
            turn: Duration::from_secs_f64(option("turn", 0.0)),
            wait: option("wait", 0.0) as u64,
            rate: option("rate", 0.0),
            keys: option("keys", 100_000.0) as u64,
            is_zipf: option("zipf", 0.0) > 0.0,
            has_one_key: option("one-key", 0.0) > 0.0,
            template: template(&commands),
            commands,
        };
        if plan.rate > 0.0 && !plan.turn.is_zero() {
            return Err("rate and turn exclude each other".into());
        }
        given.into_keys().next().map_or(Ok(plan), |name| Err(format!("unknown option {name}")))
    }

    fn key(&self, random: &mut fastrand::Rng) -> u64 {
        match self.is_zipf {
            // The inverse of the continuous distribution function.
            true => ((self.keys + 1) as f64).powf(random.f64()) as u64 - 1,
            false => random.u64(..self.keys),
        }
    }

    /// Appends one request in RESP.
    pub(crate) fn encode(&self, out: &mut Vec<u8>, random: &mut fastrand::Rng) {
        let (start, mut key) = (out.len(), None);
        out.extend_from_slice(&self.template.0);
        for at in &self.template.1 {
            let number = *key.insert(key.filter(|_| self.has_one_key).unwrap_or_else(|| self.key(random)));
            let mut digits = itoa::Buffer::new();
            let digits = digits.format(number).as_bytes();
            out[start + at + PLACEHOLDER.len() - digits.len()..][..digits.len()].copy_from_slice(digits);
        }
    }

    /// A word with a random key number in place of its placeholder.
    pub(crate) fn fill(&self, word: &str, random: &mut fastrand::Rng) -> String {
        word.replace(PLACEHOLDER, &format!("{:01$}", self.key(random), PLACEHOLDER.len()))
    }
}

/// Encodes the commands with zeros in place of the placeholders.
fn template(commands: &[Vec<String>]) -> (Vec<u8>, Vec<usize>) {
    let mut bytes = Vec::new();
    for words in commands {
        encode_command(&mut bytes, &words.iter().map(String::as_bytes).collect::<Vec<_>>());
    }
    let places: Vec<usize> = memchr::memmem::find_iter(&bytes, PLACEHOLDER).collect();
    places.iter().for_each(|at| bytes[*at..][..PLACEHOLDER.len()].fill(b'0'));
    (bytes, places)
}
