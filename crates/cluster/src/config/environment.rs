//! Parameters from environment variables: `QUORATE_` and the name in capitals, with `_` for `-`.

use super::parameters::{self, PARAMETERS};
use super::{Config, ConfigError, LISTEN};

/// The prefix of the variable names.
pub const PREFIX: &str = "QUORATE_";

/// Variables with that prefix that belong to command-line options and tools, not to parameters.
const OTHERS: &[&str] = &[
    "BOOTSTRAP",
    "BOOT_ID_FILE",
    "CONFIG",
    "EXISTING",
    "FOUND",
    "KEEP",
    "PARENT_PID",
    "PASSWORD",
    "INJECT_BUG",
    "REJOIN",
    "RESTLESS",
];

/// Whether a variable is a service link. For each service NAME, Kubernetes and Docker set
/// `NAME_PORT=tcp://…`, `NAME_PORT_6379_TCP…`, `NAME_SERVICE_HOST` and `NAME_SERVICE_PORT…`. With a service
/// `quorate-http`, the first has the name of a parameter.
#[must_use]
pub fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    words.last() == Some(&"PORT") && is_url
        || words.windows(2).any(|pair| matches!(pair, ["SERVICE", "HOST" | "PORT"]))
        || words.windows(3).any(|three| matches!(three, ["PORT", _, "TCP" | "UDP" | "SCTP"]))
}

impl Config {
    /// Sets parameters from environment variables. Returns notes for the operator.
    ///
    /// # Errors
    /// The name of a variable with an invalid value, and the error.
    pub fn set_from_environment(
        &self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Vec<String>, (String, ConfigError)> {
        let of_ours = |(name, value): (String, String)| Some((name.strip_prefix(PREFIX)?.to_owned(), value));
        let mut ours: Vec<(String, String)> = variables.filter_map(of_ours).collect();
        // Apply `listen` first, so that `bind` and `port` override it whatever the order of the environment.
        ours.sort_by_key(|(name, _)| (!name.eq_ignore_ascii_case(LISTEN), name.clone()));
        let mut notes = Vec::new();
        for (name, value) in ours.iter().filter(|(name, value)| !is_service_link(name, value)) {
            let words = name.to_ascii_lowercase().replace('_', "-");
            let is_named = |parameter: &&parameters::Parameter| parameter.name.replace('_', "-") == words;
            let known = PARAMETERS.iter().find(is_named).map_or(&*words, |parameter| parameter.name);
            match self.set_at_start(known, value) {
                Ok(()) => {}
                Err(ConfigError::Unknown { nearest: Some(nearest), .. }) if !OTHERS.contains(&&**name) => {
                    let meant = nearest.to_ascii_uppercase().replace('-', "_");
                    notes.push(format!("{PREFIX}{name} is not a parameter: did you mean {PREFIX}{meant}?"));
                }
                // Test harnesses define their own variables with this prefix.
                Err(ConfigError::Unknown { .. }) => {}
                Err(error) => return Err((format!("{PREFIX}{name}"), error)),
            }
        }
        Ok(notes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(variables: &[(&str, &str)]) -> (Config, Result<Vec<String>, (String, ConfigError)>) {
        let config = Config::default();
        let owned = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let result = config.set_from_environment(owned);
        (config, result)
    }

    #[test]
    fn every_parameter_has_its_variable() {
        for parameter in PARAMETERS {
            let name = format!("{PREFIX}{}", parameter.name.to_ascii_uppercase().replace('-', "_"));
            let (config, result) = set(&[(&name, parameter.default)]);
            assert!(result.unwrap().is_empty(), "{name}");
            assert_eq!(config.get(parameter.name), Config::default().get(parameter.name));
        }
        let (config, result) = set(&[
            ("QUORATE_PORT", "7001"),
            ("QUORATE_LISTEN", "10.0.0.1:7000"),
            ("QUORATE_MAXCLIENTS", "5"),
        ]);
        assert!(result.unwrap().is_empty());
        assert_eq!(
            (config.port(), config.bind().to_string(), config.maxclients()),
            (7001, "10.0.0.1".into(), 5)
        );
    }

    #[test]
    fn no_service_name_sets_a_parameter() {
        let of_ports = PARAMETERS.iter().filter_map(|parameter| parameter.name.strip_suffix("-port"));
        for service in of_ports.chain(PARAMETERS.iter().map(|parameter| parameter.name)) {
            let service = format!("{PREFIX}{}", service.to_ascii_uppercase().replace('-', "_"));
            for (suffix, value) in [
                ("PORT", "tcp://10.0.0.1:6379"),
                ("PORT", "udp://[fd00::1]:6379"),
                ("PORT_6379_TCP", "tcp://10.0.0.1:6379"),
                ("PORT_6379_TCP_PORT", "6379"),
                ("PORT_6379_SCTP_PROTO", "sctp"),
                ("SERVICE_HOST", "10.0.0.1"),
                ("SERVICE_PORT", "6379"),
                ("SERVICE_PORT_HTTP", "9379"),
            ] {
                let (config, result) = set(&[(&format!("{service}_{suffix}"), value)]);
                assert!(result.unwrap().is_empty(), "{service}_{suffix}");
                assert_eq!(format!("{config:?}"), "Config { .. }");
            }
        }
        assert_eq!(set(&[("QUORATE_HTTP_PORT", "81")]).0.http_port(), 81);
    }

    #[test]
    fn foreign_variables_are_ignored_and_typos_are_reported() {
        let others = [
            ("PORT", "1"),
            ("QUORATE_PORT", "tcp://10.0.0.1:6379"),
            ("QUORATE_SERVICE_HOST", "10.0.0.1"),
            ("QUORATE_PORT_6379_TCP_PORT", "6379"),
            ("QUORATE_PASSWORD", "x"),
        ];
        let (config, result) = set(&others);
        assert_eq!((config.port(), result.unwrap().len()), (6379, 0));
        let notes = set(&[("QUORATE_REQUIREPAS", "hunter2")]).1.unwrap().join("\n");
        assert!(notes.contains("QUORATE_REQUIREPASS") && !notes.contains("hunter2"), "{notes}");
        let (name, error) = set(&[("QUORATE_MAXCLIENTS", "many")]).1.unwrap_err();
        assert!(name == "QUORATE_MAXCLIENTS" && error.to_string().contains("many"));
    }
}
