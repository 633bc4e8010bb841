//! A map whose keys are the indexes of a slab.

/// Lets one part of the lock table attach a value to another part's records. It grows only to the highest
/// index that has had a value.
pub struct IdMap<T>(Vec<Option<T>>);

impl<T: Copy> IdMap<T> {
    pub fn with_capacity(capacity: usize) -> Self {
        Self(Vec::with_capacity(capacity))
    }

    pub fn get(&self, id: u32) -> Option<T> {
        *self.0.get(id as usize)?
    }

    pub fn get_mut(&mut self, id: u32) -> Option<&mut T> {
        self.0.get_mut(id as usize)?.as_mut()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u32, T)> {
        (0..)
            .zip(&self.0)
            .filter_map(|(id, value)| Some((id, (*value)?)))
    }

    pub fn insert(&mut self, id: u32, value: T) {
        if id as usize >= self.0.len() {
            self.0.resize(id as usize + 1, None);
        }
        self.0[id as usize] = Some(value);
    }

    pub fn remove(&mut self, id: u32) -> Option<T> {
        self.0.get_mut(id as usize)?.take()
    }
}
