mod probe;
mod rules;
mod settings;
