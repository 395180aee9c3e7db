// A promise that knows whether anybody will see its outcome.
//
// The client returns these where not awaiting is legitimate. A rejection never ends the process; instead, the
// owner checks `isWatched` and reports the failure itself.

export class Watched<T> extends Promise<T> {
  #isWatched = false;
  #onWatch: (() => void) | undefined;

  /** Derived promises are plain ones. */
  static override get [Symbol.species](): PromiseConstructor {
    return Promise;
  }

  /** Follows `source`. `onWatch` is called when the first callback is attached, as `await` does. */
  static of<T>(source: Promise<T>, onWatch?: () => void): Watched<T> {
    const watched = new Watched<T>((resolve, reject) => source.then(resolve, reject));
    watched.#onWatch = onWatch;
    watched.#peek(undefined, () => {});
    return watched;
  }

  get isWatched(): boolean {
    return this.#isWatched;
  }

  override then<A = T, B = never>(
    resolved?: ((value: T) => A | PromiseLike<A>) | null,
    rejected?: ((error: any) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.#watch();
    return super.then(resolved, rejected);
  }

  /** Converts the value. This promise counts as watched once the result is. */
  map<U>(convert: (value: T) => U): Watched<U> {
    return Watched.of(this.#peek(convert), () => this.#watch());
  }

  #peek<U>(resolved?: (value: T) => U, rejected?: () => U): Promise<U> {
    return super.then(resolved, rejected);
  }

  #watch(): void {
    if (this.#isWatched) return;
    this.#isWatched = true;
    this.#onWatch?.();
  }
}
