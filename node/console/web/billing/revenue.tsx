export function Revenue(_: { id: string }): null {
  return null;
}
