// A decoded document. A literal, such as a number, is kept as it was written.

export type Tree = string | { literal: string } | Tree[] | Fields;
export type Fields = Map<string, Tree>;
