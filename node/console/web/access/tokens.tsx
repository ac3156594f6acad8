export function Tokens(_: { id: string }): null {
  return null;
}
