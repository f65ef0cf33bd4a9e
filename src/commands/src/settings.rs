//! Reads settings files (TOML) and reports all mistakes together.
//!
//! `serde` stops at the first invalid value. To find the others, each value of the file is tried alone in a
//! valid sample of the same settings. Then invalid values are replaced by the sample's, so that the checks of
//! the complete settings run too.

mod hints;

use std::marker::PhantomData;
use std::path::Path;

use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

/// The start of a file with keys or certificates.
const PEM: &str = "-----BEGIN ";
/// The key that selects the variant of a table.
const VARIANT: &str = "kind";

/// In a sample, the entry that stands for each one that the file has in that table.
const ANY_NAME: &str = "*";

/// Reads the settings file at `path`. `T` is the type of the file, `sample` valid settings of that type with
/// every table, and `parse` reads and checks them. Each mistake starts with the file's name.
pub fn read<T: DeserializeOwned, R>(
    path: &Path,
    sample: &str,
    parse: impl Fn(&str) -> Result<R, Vec<String>>,
) -> Result<R, Vec<String>> {
    let named = |mistake: String| format!("{}: {mistake}", path.display());
    let text = text::read_text(path).map_err(|error| vec![named(error.to_string())])?;
    let read = parse_all::<T, R>(&text, sample, parse);
    read.map_err(|mistakes| mistakes.into_iter().map(named).collect())
}

fn parse_all<T: DeserializeOwned, R>(
    text: &str,
    sample: &str,
    parse: impl Fn(&str) -> Result<R, Vec<String>>,
) -> Result<R, Vec<String>> {
    // TOML errors quote the line, which could be part of a private key.
    if text.trim_start().starts_with(PEM) {
        return Err(vec![
            "the file contains a key or a certificate, not settings; check the path".to_owned(),
        ]);
    }
    let first = match parse(text) {
        Ok(read) => return Ok(read),
        Err(mistakes) => mistakes,
    };
    let mut file = match text.parse::<Table>() {
        Ok(file) => file,
        Err(error) => return Err(hints::for_syntax(text, &error).map_or(first, |hint| vec![hint])),
    };
    let Ok(mut sample) = sample.parse::<Table>() else { return Err(first) };
    for (name, table) in sample.iter_mut().filter_map(|(name, value)| Some((name, value.as_table_mut()?))) {
        if let Some(entry) = table.remove(ANY_NAME) {
            let given = file.get(name).and_then(Value::as_table).into_iter().flat_map(Table::keys);
            table.extend(given.map(|key| (key.clone(), entry.clone())));
        }
    }
    let checker =
        Checker::<T> { sample, text, mistakes: Vec::new(), replaced: Vec::new(), form: PhantomData };
    if checker.read(file.clone()).is_ok() || checker.read(checker.sample.clone()).is_err() {
        return Err(first);
    }
    let (mut mistakes, replaced) = checker.check(&mut file);
    let rest = toml::to_string(&file).map_err(|_| Vec::new()).and_then(|text| parse(&text));
    match rest {
        // Some values only had to be normalized.
        Ok(read) if mistakes.is_empty() => return Ok(read),
        Ok(_) => {}
        Err(rest) => {
            let is_new = |mistake: &String| !replaced.iter().any(|path| mistake.starts_with(path.as_str()));
            mistakes.extend(rest.into_iter().filter(is_new));
        }
    }
    Err(if mistakes.is_empty() { first } else { mistakes })
}

/// Checks the values of a file one by one.
struct Checker<'a, T> {
    sample: Table,
    text: &'a str,
    mistakes: Vec<String>,
    /// Paths of the settings that were replaced by the sample's value.
    replaced: Vec<String>,
    form: PhantomData<T>,
}

impl<T: DeserializeOwned> Checker<'_, T> {
    /// Replaces invalid and missing values in `file`. Returns the mistakes and the replaced paths.
    fn check(mut self, file: &mut Table) -> (Vec<String>, Vec<String>) {
        self.check_section(&mut Vec::new(), file);
        self.add_missing(&mut Vec::new(), file);
        (self.mistakes, self.replaced)
    }

    fn read(&self, settings: Table) -> Result<(), String> {
        settings.try_into::<T>().map(drop).map_err(|error| error.message().to_owned())
    }

    /// Reads the sample with `value` at `path`, or without that setting.
    fn read_with(&self, path: &[String], value: Option<Value>) -> Result<(), String> {
        let mut settings = self.sample.clone();
        if let Some((name, section)) = path.split_last()
            && let Some(table) = table_at(&mut settings, section)
        {
            match value {
                Some(value) => table.insert(name.clone(), value),
                None => table.remove(name),
            };
        }
        self.read(settings)
    }

    fn check_section(&mut self, path: &mut Vec<String>, section: &mut Table) {
        let names: Vec<String> = section.keys().cloned().collect();
        for name in names {
            path.push(name.clone());
            if let Some(value) = section.get(&name).cloned()
                && let Err(why) = self.read_with(path, Some(value.clone()))
            {
                self.check_value(path, &name, section, value, why);
            }
            path.pop();
        }
    }

    fn check_value(
        &mut self,
        path: &mut Vec<String>,
        name: &str,
        section: &mut Table,
        value: Value,
        why: String,
    ) {
        if let Some(normalized) = size_in_bytes(name, &value).or_else(|| normalize(&value, &why))
            && self.read_with(path, Some(normalized.clone())).is_ok()
        {
            section.insert(name.to_owned(), normalized);
            return;
        }
        if let Some(Value::Table(table)) = section.get_mut(name)
            && let Some(sample) = table_at(&mut self.sample.clone(), path)
            && !sample.contains_key(VARIANT)
        {
            self.check_section(path, table);
            return;
        }
        let entries = if let Value::Array(entries) = value { entries } else { Vec::new() };
        let before = self.mistakes.len();
        for (index, entry) in entries.into_iter().enumerate() {
            if let Err(why) = self.read_with(path, Some(Value::Array(vec![entry]))) {
                self.report(path, &format!("entry {}: {why}", index + 1));
            }
        }
        if self.mistakes.len() == before {
            self.report(path, &hints::for_value(name, why));
        }
        match self.sample_value(path) {
            Some(sample) => section.insert(name.to_owned(), sample),
            None => section.remove(name),
        };
        self.replaced.push(path.join("."));
    }

    /// Adds the required settings that are missing from the file.
    fn add_missing(&mut self, path: &mut Vec<String>, section: &mut Table) {
        let Some(sample) = table_at(&mut self.sample.clone(), path).cloned() else { return };
        for (name, value) in sample {
            path.push(name.clone());
            match section.get_mut(&name) {
                Some(Value::Table(table)) if !table.contains_key(VARIANT) => self.add_missing(path, table),
                Some(_) => {}
                None if self.read_with(path, None).is_err() => {
                    self.mistakes.push(format!("{}: is missing", path.join(".")));
                    self.replaced.push(path.join("."));
                    section.insert(name, value);
                }
                None => {}
            }
            path.pop();
        }
    }

    fn sample_value(&self, path: &[String]) -> Option<Value> {
        let (name, section) = path.split_last()?;
        table_at(&mut self.sample.clone(), section)?.get(name).cloned()
    }

    fn report(&mut self, path: &[String], why: &str) {
        let line = line_of(self.text, path).map(|line| format!("line {line}: ")).unwrap_or_default();
        self.mistakes.push(format!("{line}{}: {why}", path.join(".")));
    }
}

fn table_at<'a>(settings: &'a mut Table, path: &[String]) -> Option<&'a mut Table> {
    path.iter().try_fold(settings, |table, name| table.get_mut(name)?.as_table_mut())
}

fn size_in_bytes(name: &str, value: &Value) -> Option<Value> {
    let text = value.as_str().filter(|_| name.ends_with(hints::SIZE_SUFFIX))?;
    text::units::parse_size(text.trim())?.try_into().ok().map(Value::Integer)
}

/// Corrects a text that was refused because of `why`: removes surrounding spaces, changes a variant to lower
/// case, and reads a quoted number or boolean.
fn normalize(value: &Value, why: &str) -> Option<Value> {
    let normalize = |text: &str| {
        let text = text.trim();
        if why.contains("unknown variant") {
            return Value::String(text.to_lowercase());
        }
        let number = text.parse().map(Value::Integer).ok();
        let value = number.or_else(|| text.parse().map(Value::Boolean).ok());
        value
            .filter(|_| why.contains("invalid type: string"))
            .unwrap_or_else(|| Value::String(text.to_owned()))
    };
    if let Some(text) = value.as_str() {
        return Some(normalize(text));
    }
    let mut table = value.as_table()?.clone();
    let variant = normalize(table.get(VARIANT)?.as_str()?);
    table.insert(VARIANT.to_owned(), variant);
    Some(Value::Table(table))
}

/// The line number of the setting at `path`.
fn line_of(text: &str, path: &[String]) -> Option<usize> {
    let document = DeTable::parse(text).ok()?;
    let mut table = document.get_ref();
    let (last, sections) = path.split_last()?;
    for section in sections {
        let (_, value) = table.iter().find(|(key, _)| key.get_ref() == section)?;
        let DeValue::Table(inner) = value.get_ref() else { return None };
        table = inner;
    }
    let (key, _) = table.iter().find(|(key, _)| key.get_ref() == last)?;
    Some(text.get(..key.span().start)?.matches('\n').count() + 1)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Form {
        port: u16,
        #[serde(default)]
        speed: Speed,
        place: Place,
        #[serde(default)]
        peers: Vec<Place>,
    }

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    enum Speed {
        #[default]
        Slow,
        VeryFast,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Place {
        address: std::net::IpAddr,
        name: String,
    }

    const SAMPLE: &str = "port = 1\nplace = { address = '::1', name = 'a' }\n";

    fn parse(text: &str) -> Result<Form, Vec<String>> {
        parse_all::<Form, Form>(text, SAMPLE, |text| {
            let form: Form = toml::from_str(text).map_err(|error| vec![error.to_string()])?;
            if form.port == 0 { Err(vec!["port: must not be 0".to_owned()]) } else { Ok(form) }
        })
    }

    #[test]
    fn all_mistakes_are_reported_with_their_lines() {
        let mistakes = parse(
            "prot = 0\nport = 0\nspeed = 'fats'\n\n[place]\naddress = 'x'\nNAME = 'a'\n[[peers]]\naddress = '::1'\nname = 'b'\n\
             [[peers]]\naddress = 7\nname = 'c'\n",
        )
        .unwrap_err();
        for part in [
            "line 1: prot: unknown field `prot`",
            "line 3: speed: unknown variant `fats`, expected `slow` or `very-fast`",
            "line 6: place.address: ",
            "line 7: place.NAME: unknown field",
            "place.name: is missing",
            "peers: entry 2: ",
            "port: must not be 0",
        ] {
            assert!(mistakes.iter().any(|mistake| mistake.contains(part)), "{part} is not in {mistakes:#?}");
        }
        assert_eq!(mistakes.len(), 7, "{mistakes:#?}");
    }

    #[test]
    fn no_line_of_a_key_is_quoted() {
        let mistakes = parse("\n-----BEGIN OPENSSH KEY-----\nb3BlbnNzaC1rZXktdjEAAAAA\n").unwrap_err();
        assert_eq!(mistakes, ["the file contains a key or a certificate, not settings; check the path"]);
    }

    #[test]
    fn spaces_case_and_quotes_are_normalized() {
        let read =
            parse("port = '7'\nspeed = ' Very-Fast '\nplace = { address = '::1 ', name = 'Ada' }").unwrap();
        assert_eq!((read.port, read.speed, read.place.name.as_str()), (7, Speed::VeryFast, "Ada"));
    }

    #[test]
    fn a_syntax_error_is_reported_unchanged() {
        let mistakes = parse("port = 7\nplace = {").unwrap_err();
        assert!(mistakes.len() == 1 && mistakes[0].contains("line 2"), "{mistakes:?}");
    }
}
