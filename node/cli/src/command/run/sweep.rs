//! `array` and `matrix` in a job file. Their values are taken as typed, even where TOML would change or reject them.

use std::ops::Range;

use clap::ArgMatches;
use holdfast_proto::array::MatrixAxis;
use toml::Spanned;
use toml::de::{DeTable, DeValue as Value, Error};

use crate::command::job::matrix::quote;

/// Parses TOML, but accepts unquoted words such as `007` and `0-20:5` under these two keys.
pub(super) fn parse(source: &str) -> Result<Spanned<DeTable<'_>>, Error> {
    let ((table, errors), mut words) = (DeTable::parse_recoverable(source), Vec::new());
    for (key, value) in table.get_ref() {
        if matches!(&*key.get_ref().to_lowercase(), "array" | "matrix") {
            bare_words(source, value, &mut words);
        }
    }
    words.sort_by_key(|word| word.start);
    let is_in_word = |span: Range<usize>| {
        let before = &words[..words.partition_point(|word| word.start <= span.start)];
        before
            .last()
            .is_some_and(|word| span.start < word.end && span.end <= word.end)
    };
    errors
        .into_iter()
        .find(|error| !error.span().is_some_and(is_in_word))
        .map_or(Ok(table), Err)
}

fn bare_words(source: &str, value: &Spanned<Value<'_>>, found: &mut Vec<Range<usize>>) {
    match value.get_ref() {
        Value::Array(items) => items.iter().for_each(|item| bare_words(source, item, found)),
        Value::Table(pairs) => pairs.values().for_each(|item| bare_words(source, item, found)),
        _ if source[value.span()]
            .chars()
            .all(|letter| letter.is_alphanumeric() || "+-_.:%/".contains(letter)) =>
        {
            found.push(value.span())
        }
        _ => {}
    }
}

fn source_text<'a>(source: &'a str, value: &'a Spanned<Value<'_>>) -> &'a str {
    match (value.get_ref(), &source[value.span()]) {
        (Value::String(text), written) if written.starts_with(['"', '\'']) => text,
        (_, written) => written,
    }
}

fn items<'a>(source: &'a str, value: &'a Spanned<Value<'_>>) -> Vec<&'a str> {
    match value.get_ref() {
        Value::Array(items) => items.iter().map(|item| source_text(source, item)).collect(),
        _ => vec![source_text(source, value)],
    }
}

/// Returns the value of `--array`.
pub(super) fn array(source: &str, value: &Spanned<Value<'_>>) -> String {
    items(source, value).join(",")
}

/// Returns the values of `--matrix` in the file's order, without the variables that the command line sets.
pub(super) fn matrix(source: &str, value: &Spanned<Value<'_>>, given: &ArgMatches) -> Result<Vec<String>, String> {
    let mut axes: Vec<String> = match value.get_ref() {
        Value::Table(pairs) => {
            let mut pairs = Vec::from_iter(pairs);
            pairs.sort_by_key(|(name, _)| name.span().start);
            pairs
                .iter()
                .map(|(name, values)| axis(source, name.get_ref(), values))
                .collect::<Result<_, _>>()?
        }
        _ => items(source, value).into_iter().map(str::to_owned).collect(),
    };
    for set in given.get_many::<MatrixAxis>("matrix").into_iter().flatten() {
        axes.retain(|axis| axis.split_once('=').is_none_or(|(name, _)| name.trim() != set.name));
    }
    Ok(axes)
}

fn axis(source: &str, name: &str, values: &Spanned<Value<'_>>) -> Result<String, String> {
    let is_table = |value: &Spanned<Value<'_>>| matches!(value.get_ref(), Value::Table(_));
    let list = match values.get_ref() {
        Value::Array(list) if !list.is_empty() && !list.iter().any(is_table) => {
            Vec::from_iter(items(source, values).into_iter().map(quote)).join(",")
        }
        Value::Array(_) | Value::Table(_) => return Err(format!("{name} needs a list of values, such as [1, 2]")),
        _ => source_text(source, values).to_owned(),
    };
    Ok(format!("{name}={list}"))
}
