//! What operations and queries share about an inode: how it is read (`lookup`), who may use it (`access`),
//! which names it has (`backrefs`), which storage policy it inherits (`policies`), its S3 metadata
//! (`object_notes`), whether it belongs to a bucket with versions (`seals`) or to a sealed end of a mirror
//! (`mirror_seals`), and whether it is in the trash (`trashed`).

pub(super) mod access;
pub(super) mod backrefs;
pub(super) mod lookup;
pub(super) mod mirror_seals;
pub(super) mod object_notes;
pub(super) mod policies;
pub(super) mod privileges;
pub(super) mod seals;
pub(super) mod trashed;
