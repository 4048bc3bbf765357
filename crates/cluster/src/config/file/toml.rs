//! Reads a TOML configuration file, with one key per parameter.

use toml::Value;

use super::super::users::UserLine;
use super::super::{Config, ConfigError};

impl Config {
    /// Reads a TOML configuration on top of the defaults.
    ///
    /// A value may be a string, a number, a boolean, or a list of these (joined by spaces). Values are not
    /// checked against each other. See [`Self::check`].
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let config = Self::default();
        read(&config, text)?;
        Ok(config)
    }
}

pub(super) fn read(config: &Config, text: &str) -> Result<Vec<String>, ConfigError> {
    let table: toml::Table = text.parse().map_err(|error| ConfigError::Syntax(Box::new(error)))?;
    for (name, value) in &table {
        if name == super::redis::USER {
            for line in users(value)? {
                config.add_user(UserLine::parse(line.as_bytes()).map_err(ConfigError::User)?)?;
            }
            continue;
        }
        let text = as_text(name, value)?;
        config.set_at_start(name, &text)?;
    }
    Ok(Vec::new())
}

/// `user = "NAME RULE …"`, or a list of them.
fn users(value: &Value) -> Result<Vec<&str>, ConfigError> {
    let wrong = || ConfigError::Type { name: super::redis::USER.to_owned() };
    match value {
        Value::String(line) => Ok(vec![line]),
        Value::Array(lines) => lines.iter().map(|line| line.as_str().ok_or_else(wrong)).collect(),
        _ => Err(wrong()),
    }
}

fn as_text(name: &str, value: &Value) -> Result<String, ConfigError> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Float(number) => Ok(number.to_string()),
        Value::Boolean(value) => Ok((if *value { "yes" } else { "no" }).to_owned()),
        Value::Array(values) => {
            let texts: Result<Vec<_>, _> = values.iter().map(|value| as_text(name, value)).collect();
            Ok(texts?.join(" "))
        }
        Value::Table(_) | Value::Datetime(_) => Err(ConfigError::Type { name: name.to_owned() }),
    }
}
