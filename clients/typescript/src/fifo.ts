/** A queue with `shift` in constant time. That of a large array moves every element. */
export class Fifo<T> {
  #newer: T[] = [];
  /** In reverse order. */
  #older: T[] = [];

  get size(): number {
    return this.#newer.length + this.#older.length;
  }

  push(item: T): void {
    this.#newer.push(item);
  }

  shift(): T | undefined {
    if (this.#older.length === 0) [this.#older, this.#newer] = [this.#newer.reverse(), this.#older];
    return this.#older.pop();
  }
}
