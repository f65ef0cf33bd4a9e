//! The conversion between a type of a released layout and the ledger's type of the same name.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::*;

/// A type of a released layout.
pub(super) trait Frozen: Sized {
    type Live;

    /// `None` if the layout cannot hold the value.
    fn freeze(live: &Self::Live) -> Option<Self>;

    fn thaw(self) -> Self::Live;
}

/// The ledger's types.
pub(super) mod live {
    pub(crate) use crate::conflict::{Beside, Machines};
    pub(crate) use crate::*;
}

/// Declares frozen types with their conversions.
///
/// A variant that only the ledger's enum has needs nothing here. A field that only the ledger's type has does not compile
/// until it is listed after the frozen fields, in one of two clauses:
///
/// - `added { field }`: a released value has the field's default, and no other value can be frozen.
/// - `derived { field }`: the field is left out, and is computed from the rest of the released state.
///
/// `as { Other { fields } }` stands for a variant of another name. The clause is both a pattern and an expression.
///
/// `or Named(Type)` appends the variant that carries every other value of an enum.
macro_rules! frozen {
    () => {};
    (
        $(#[$meta:meta])*
        struct $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty),* $(,)? }
        $(added { $($added:ident),* })? $(derived { $($derived:ident),* })?;
        $($rest:tt)*
    ) => {
        #[derive(serde::Serialize, serde::Deserialize)]
        $(#[$meta])*
        pub(super) struct $name { $($(#[$field_meta])* $field: $type),* }

        impl Frozen for $name {
            type Live = live::$name;

            fn freeze(value: &live::$name) -> Option<Self> {
                let live::$name { $($field,)* $($($added,)*)? $($($derived: _,)*)? } = value;
                $($(crate::is_default($added).then_some(())?;)*)?
                Some(Self { $($field: Frozen::freeze($field)?),* })
            }

            fn thaw(self) -> live::$name {
                live::$name {
                    $($field: self.$field.thaw(),)*
                    $($($added: Default::default(),)*)?
                    $($($derived: Default::default(),)*)?
                }
            }
        }

        frozen! { $($rest)* }
    };
    (
        $(#[$meta:meta])*
        enum $name:ident {
            $(
                $(#[$variant_meta:meta])*
                $variant:ident
                $(($inner:ident: $inner_type:ty))?
                $(
                    { $($(#[$field_meta:meta])* $field:ident: $type:ty),* $(,)? }
                    $(added { $($added:ident),* })? $(derived { $($derived:ident),* })?
                )?
                $(as { $($other:tt)* })?
            ),* $(,)?
        }
        $(or Named($named:ty))?;
        $($rest:tt)*
    ) => {
        #[derive(serde::Serialize, serde::Deserialize)]
        $(#[$meta])*
        pub(super) enum $name {
            $($(#[$variant_meta])* $variant $(($inner_type))? $({ $($(#[$field_meta])* $field: $type),* })?,)*
            $(Named(super::named::Named<Box<$named>>),)?
        }

        impl Frozen for $name {
            type Live = live::$name;

            #[allow(unreachable_patterns, clippy::wildcard_enum_match_arm, reason = "later variants are not in the layout")]
            fn freeze(value: &live::$name) -> Option<Self> {
                match value {
                    $($crate::format::frozen::first!(
                        $([live::$name::$($other)*])?
                        [live::$name::$variant $(($inner))? $({ $($field,)* $($($added,)*)? $($($derived: _,)*)? })?]
                    ) if true $($($(&& crate::is_default($added))*)?)? => {
                        Some(Self::$variant
                            $((<$inner_type>::freeze($inner)?))?
                            $({ $($field: Frozen::freeze($field)?),* })?)
                    })*
                    _ => None,
                }
            }

            fn thaw(self) -> live::$name {
                match self {
                    $(Self::$variant $(($inner))? $({ $($field),* })? => {
                        $(let $inner = $inner.thaw();)?
                        $(
                            $(let $field = $field.thaw();)*
                            $($(let $added = Default::default();)*)?
                            $($(let $derived = Default::default();)*)?
                        )?
                        $crate::format::frozen::first!(
                            $([live::$name::$($other)*])?
                            [live::$name::$variant $(($inner))? $({ $($field,)* $($($added,)*)? $($($derived,)*)? })?]
                        )
                    })*
                    $(Self::Named(named) => <$named>::into(*named.0),)?
                }
            }
        }

        frozen! { $($rest)* }
    };
}

macro_rules! first {
    ([$($first:tt)*] $($rest:tt)*) => { $($first)* };
}

pub(super) use {first, frozen};

/// Numbers and texts are the same in every layout.
macro_rules! scalars {
    ($($type:ty),* $(,)?) => {$(
        impl Frozen for $type {
            type Live = Self;

            fn freeze(live: &Self) -> Option<Self> {
                Some(Clone::clone(live))
            }

            fn thaw(self) -> Self {
                self
            }
        }
    )*};
}

scalars!(bool, u8, u16, u32, u64, i32, String, ByteSize, Generation, LedgerTime, MigrationId);
scalars!(AppliancePath, BootId, HostAddress, MkfsOptions, NodeId, Nqn, SnapshotId, VolumeId, VolumeName);
scalars!(BTreeSet<VolumeId>, Vec<NodeId>, Vec<BootId>);
// `v7` has these in the named layout.
scalars!(ApplianceName, AttachmentMode, Observed, Source, VolumeParameters);

impl<T: Frozen> Frozen for Option<T> {
    type Live = Option<T::Live>;

    fn freeze(live: &Self::Live) -> Option<Self> {
        live.as_ref().map_or(Some(None), |value| T::freeze(value).map(Some))
    }

    fn thaw(self) -> Self::Live {
        self.map(T::thaw)
    }
}

impl<T: Frozen> Frozen for Box<T> {
    type Live = Box<T::Live>;

    fn freeze(live: &Self::Live) -> Option<Self> {
        T::freeze(live).map(Box::new)
    }

    fn thaw(self) -> Self::Live {
        Box::new(T::thaw(*self))
    }
}

impl<T: Frozen> Frozen for VecDeque<T> {
    type Live = VecDeque<T::Live>;

    fn freeze(live: &Self::Live) -> Option<Self> {
        live.iter().map(T::freeze).collect()
    }

    fn thaw(self) -> Self::Live {
        // `collect` would leave spare capacity in each history.
        let mut live = VecDeque::with_capacity(self.len());
        live.extend(self.into_iter().map(T::thaw));
        live
    }
}

impl<K: Clone + Ord, T: Frozen> Frozen for BTreeMap<K, T> {
    type Live = BTreeMap<K, T::Live>;

    fn freeze(live: &Self::Live) -> Option<Self> {
        live.iter().map(|(key, value)| Some((key.clone(), T::freeze(value)?))).collect()
    }

    fn thaw(self) -> Self::Live {
        self.into_iter().map(|(key, value)| (key, value.thaw())).collect()
    }
}
