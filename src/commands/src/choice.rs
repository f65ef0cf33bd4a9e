//! Parser for flags with a fixed set of values: ignores case and surrounding spaces, and lists the valid
//! values in its error.

use std::ffi::OsStr;
use std::marker::PhantomData;

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, Command, Error, ValueEnum};

#[derive(Debug, Clone, Default)]
pub struct Choice<T>(PhantomData<T>);

impl<T> Choice<T> {
    pub fn new() -> Self {
        Self(PhantomData)
    }
}

impl<T: ValueEnum + Clone + Send + Sync + 'static> TypedValueParser for Choice<T> {
    type Value = T;

    fn parse_ref(&self, command: &Command, argument: Option<&Arg>, value: &OsStr) -> Result<T, Error> {
        let read = value.to_str().and_then(|text| T::from_str(text.trim(), true).ok());
        // The default parser's error lists the valid values.
        read.map_or_else(|| EnumValueParser::<T>::new().parse_ref(command, argument, value), Ok)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(T::value_variants().iter().filter_map(ValueEnum::to_possible_value)))
    }
}
