//! Reads a command line as GNU `getopt_long` does, and keeps every option in order.

mod table;

use std::str::FromStr;

pub use self::table::Table;
use self::table::{Class, Entry, Value};
use crate::Error;

/// Options by their long names. A flag's value is empty.
#[derive(Debug, Clone, Default)]
pub struct Options {
    given: Vec<(&'static str, String)>,
    /// Those that were accepted because they cannot change the result.
    pub ignored: Vec<&'static str>,
}

impl Options {
    /// Adds the options among `words`, and returns the other words. For a command that runs a program, the first of those
    /// ends the options.
    pub fn read(&mut self, table: &Table, words: &[String]) -> Result<Vec<String>, Error> {
        let (mut words, mut rest) = (words.iter(), Vec::new());
        while let Some(word) = words.next() {
            if word == "--" {
                break;
            } else if let Some(long) = word.strip_prefix("--") {
                let (name, value) = long
                    .split_once('=')
                    .map_or((long, None), |(name, value)| (name, Some(value)));
                self.add(table.long(name)?, value, &mut words)?;
            } else if let Some(letters) = word.strip_prefix('-').filter(|letters| !letters.is_empty()) {
                self.read_letters(table, letters, &mut words)?;
            } else {
                rest.push(word.clone());
                if table.runs_program {
                    break;
                }
            }
        }
        rest.extend(words.cloned());
        Ok(rest)
    }

    fn read_letters(
        &mut self,
        table: &Table,
        letters: &str,
        words: &mut std::slice::Iter<'_, String>,
    ) -> Result<(), Error> {
        for (at, letter) in letters.char_indices() {
            let (entry, rest) = (table.short(letter)?, &letters[at + letter.len_utf8()..]);
            if entry.value != Value::None {
                return self.add(entry, Some(rest).filter(|rest| !rest.is_empty()), words);
            }
            self.add(entry, None, words)?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        entry: Entry,
        value: Option<&str>,
        words: &mut std::slice::Iter<'_, String>,
    ) -> Result<(), Error> {
        let name = entry.name;
        let value = match (entry.value, value) {
            (Value::None, Some(_)) => return Err(Error::usage(format!("option '--{name}' doesn't allow an argument"))),
            (Value::Required, None) => {
                let missing = || Error::usage(format!("option '--{name}' requires an argument"));
                words.next().ok_or_else(missing)?
            }
            (_, value) => value.unwrap_or_default(),
        };
        match entry.class {
            Class::Used => self.given.push((name, value.to_owned())),
            Class::Ignored if self.ignored.contains(&name) => {}
            Class::Ignored => self.ignored.push(name),
            Class::Lacking => return Err(Error::lacking(format_args!("option --{name}"))),
        }
        Ok(())
    }

    /// Adds the options that variables such as `SBATCH_PARTITION` set.
    pub fn read_variables(&mut self, table: &Table, prefix: &str, variable: &dyn Fn(&str) -> Option<String>) {
        for entry in table.entries().filter(|entry| entry.class == Class::Used) {
            let suffix = match entry.name {
                "time" => "TIMELIMIT".to_owned(),
                "array" => "ARRAY_INX".to_owned(),
                name => name.to_uppercase().replace('-', "_"),
            };
            if let Some(value) = variable(&format!("{prefix}_{suffix}")).filter(|value| !value.is_empty()) {
                let is_flag = entry.value == Value::None;
                if !(is_flag && ["0", "no"].contains(&value.as_str())) {
                    self.given
                        .push((entry.name, if is_flag { String::new() } else { value }));
                }
            }
        }
    }

    /// Lets `later` override these.
    pub fn extend(&mut self, later: Self) {
        self.given.extend(later.given);
        let new = Vec::from_iter(later.ignored.into_iter().filter(|name| !self.ignored.contains(name)));
        self.ignored.extend(new);
    }

    /// Returns the first of these lists that was given without any item.
    pub(crate) fn first_empty(&self, names: &[&str]) -> Option<&'static str> {
        let mut given = self.given.iter().filter(|(name, _)| names.contains(name));
        given
            .find(|(_, value)| crate::hostlist::split(value).next().is_none())
            .map(|(name, _)| *name)
    }

    pub(crate) fn set(&mut self, name: &'static str, value: String) {
        self.given.push((name, value));
    }

    pub(crate) fn remove(&mut self, names: &[&str]) {
        self.given.retain(|(name, _)| !names.contains(name));
    }

    /// Reads `--open-mode`.
    pub fn appends(&self) -> Result<Option<bool>, Error> {
        self.parsed("open-mode", |text| match text.chars().next()?.to_ascii_lowercase() {
            'a' => Some(true),
            't' => Some(false),
            _ => None,
        })
    }

    /// Rejects an `--mpi` that needs a PMI server.
    pub fn check_mpi(&self) -> Result<(), Error> {
        match self.get("mpi").filter(|kind| *kind != "none") {
            Some(kind) => Err(Error::failed(format!(
                "--mpi={kind} is not supported by Holdfast; start MPI programs with mpirun"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the last of some options that override each other, with its name.
    pub fn last_of(&self, names: &[&str]) -> Option<(&'static str, &str)> {
        let found = self.given.iter().rfind(|(name, _)| names.contains(name));
        found.map(|(name, value)| (*name, value.as_str()))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.last_of(&[name]).map(|(_, value)| value)
    }

    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns the comma-separated items of every occurrence; `None` if there is none.
    pub fn list(&self, name: &str) -> Option<Vec<&str>> {
        let values = self.given.iter().filter(|(given, _)| *given == name);
        let items = values.flat_map(|(_, value)| crate::hostlist::split(value));
        self.has(name).then(|| items.collect())
    }

    /// Returns a value that `parse` accepts.
    pub fn parsed<T>(&self, name: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>, Error> {
        let value = self
            .get(name)
            .map(|text| parse(text.trim()).ok_or_else(|| Error::invalid(name)));
        value.transpose()
    }

    /// Returns a count from 1 to a million.
    pub fn count(&self, name: &str) -> Result<Option<u32>, Error> {
        self.parsed(name, |text| {
            u32::from_str(text).ok().filter(|count| (1..=1_000_000).contains(count))
        })
    }

    /// Returns the notice for options that were ignored.
    pub fn notice(ignored: &[&str]) -> Option<String> {
        let names = Vec::from_iter(ignored.iter().map(|name| format!("--{name}")));
        (!names.is_empty()).then(|| format!("ignored, because it cannot change the result: {}", names.join(", ")))
    }
}

#[cfg(test)]
pub(crate) fn parse(command: &str, line: &str) -> Result<(Options, Vec<String>), Error> {
    let (mut options, words) = (
        Options::default(),
        Vec::from_iter(line.split_whitespace().map(str::to_owned)),
    );
    let rest = options.read(&Table::of(command), &words)?;
    Ok((options, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read_in_every_spelling_until_the_program() {
        let line = "-lN2 --ntasks 4 --tasks-per-node=2 --err=e --cpu_bind=v -K -J a -Jb prog --nodes 3";
        let (options, rest) = parse("srun", line).unwrap();
        let values = [
            "label",
            "nodes",
            "ntasks",
            "ntasks-per-node",
            "error",
            "kill-on-bad-exit",
            "job-name",
        ];
        assert_eq!(
            values.map(|name| options.get(name).unwrap()),
            ["", "2", "4", "2", "e", "", "b"]
        );
        assert_eq!(
            (options.ignored, rest.join(" ")),
            (vec!["cpu-bind"], "prog --nodes 3".to_owned())
        );
    }

    #[test]
    fn a_query_has_options_after_its_arguments() {
        let (options, rest) = parse("scancel", "7 -s USR1 8_[1,2]").unwrap();
        assert_eq!((options.get("signal"), rest.len()), (Some("USR1"), 2));
    }

    #[test]
    fn bad_and_lacking_options_are_rejected_by_name() {
        for (line, text, code) in [
            ("--no-such", "unrecognized option '--no-such'", 255),
            ("--gpu=1", "option '--gpu' is ambiguous", 255),
            ("-Y", "invalid option -- 'Y'", 255),
            ("--time", "option '--time' requires an argument", 255),
            ("-H", "option --hold is not supported by Holdfast", 1),
        ] {
            let error = parse("sbatch", line).unwrap_err();
            assert_eq!((error.text.as_str(), error.exit_code("sbatch")), (text, code));
        }
    }
}
